"""The version, in one place, and whether this installation is compiled."""

from functools import cache
from importlib.util import find_spec

__version__ = "0.3.0.dev0"


@cache
def is_compiled() -> bool:
    """Return whether the modules on the path of every call are compiled (see setup.py)."""
    found = find_spec("twisted_kv.codec")
    return found is not None and not str(found.origin).endswith(".py")


def program_name() -> str:
    """Return the name that ``--version`` prints before the version."""
    return "twisted-kv (compiled)" if is_compiled() else "twisted-kv"
