"""The version, and whether the package is compiled."""

from twisted_kv import _version
from twisted_kv.common import codec


def test_a_compiled_package_says_so(monkeypatch):
    compiled = not codec.__file__.endswith(".py")
    assert _version.is_compiled() is compiled
    assert _version.program_name() == ("twisted-kv (compiled)" if compiled else "twisted-kv")
    monkeypatch.setattr(_version, "is_compiled", lambda: not compiled)
    assert _version.program_name() == ("twisted-kv" if compiled else "twisted-kv (compiled)")
