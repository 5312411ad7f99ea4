"""The package's version, and helpers for its compiled build."""

from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

__version__ = "0.6.0"

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr as mypyc_attr
else:  # compiled modules cannot contain this, because the type checker treats it as unreachable

    def mypyc_attr(**_: Any) -> Any:
        """Return a decorator that only the compiler reads. It lets interpreted classes inherit from a compiled one."""
        return lambda cls: cls


@cache
def is_compiled() -> bool:
    """Return whether the performance-critical modules are compiled (see setup.py)."""
    found = find_spec("twisted_kv.common.codec")
    return found is not None and not str(found.origin).endswith(".py")


def program_name() -> str:
    """Return the name that ``--version`` prints before the version."""
    return "twisted-kv (compiled)" if is_compiled() else "twisted-kv"
