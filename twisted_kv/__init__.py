"""A sharded, replicated, linearizable key/value store built on Twisted.

This module provides the clients for Twisted programs, whose calls return Deferreds. ``twisted_kv.asyncio`` and
``twisted_kv.blocking`` provide the same clients for other programs. For examples, see docs/programming/clients.md.
"""

import warnings
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

from twisted_kv._version import __version__, is_compiled

if TYPE_CHECKING:
    from twisted_kv.adapters import shared_names
    from twisted_kv.adapters.deferred import Clerk, ControllerClerk
    from twisted_kv.adapters.shared_names import *  # noqa: F403
    from twisted_kv.client.calls.leases import Lease
    from twisted_kv.client.calls.optimistic import Tx
    from twisted_kv.client.coordination.job_queue import Job, JobQueue
    from twisted_kv.client.coordination.live_dict import LiveDict
    from twisted_kv.client.coordination.locks import Lock
    from twisted_kv.client.coordination.once import Once
    from twisted_kv.client.coordination.watches import KeyWatch
    from twisted_kv.client.typed_clerk import TypedClerk

    __all__ = ["Clerk", "ControllerClerk", "Job", "JobQueue", "KeyWatch", "Lease", "LiveDict", "Lock", "Once"]
    __all__ += ["Tx", "TypedClerk", "__version__"]
    __all__ += shared_names.__all__

if is_compiled():
    # mypyc's coroutines use this form. If warnings are errors, this one would replace every cancellation.
    warnings.filterwarnings("ignore", r"the \(type, exc, tb\) signature of throw", DeprecationWarning, "twisted")

_MODULES: Final = {
    "Clerk": "adapters.deferred",
    "ControllerClerk": "adapters.deferred",
    "Job": "client.coordination.job_queue",
    "JobQueue": "client.coordination.job_queue",
    "KeyWatch": "client.coordination.watches",
    "Lease": "client.calls.leases",
    "LiveDict": "client.coordination.live_dict",
    "Lock": "client.coordination.locks",
    "Once": "client.coordination.once",
    "Tx": "client.calls.optimistic",
    "TypedClerk": "client.typed_clerk",
}
"""The module that defines each public name. Other public names are in ``adapters.shared_names``."""


def __getattr__(name: str) -> Any:
    """Import a public name or submodule on first use, so that commands and servers import only what they need."""
    if name not in _MODULES and name != "__all__" and find_spec(f"{__name__}.{name}"):
        return import_module(f"{__name__}.{name}")
    module = import_module(f"{__name__}.{_MODULES.get(name, 'adapters.shared_names')}")
    if name == "__all__":
        found = [*_MODULES, "__version__", *module.__all__]
    elif name in _MODULES or name in module.__all__:
        found = getattr(module, name)
    else:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    return sorted({*globals(), *__getattr__("__all__")})
