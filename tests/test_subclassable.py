"""Classes that are compiled only sometimes can always be inherited from."""

from tests.support.handler_context import context_of
from twisted_kv._version import mypyc_attr
from twisted_kv.replica.handlers.base import Handlers


def test_a_class_inherits_from_a_marked_one():
    class Own(Handlers):
        pass

    assert isinstance(Own(context_of(lambda: None)), Handlers)


def test_the_mark_changes_nothing():
    class Marked:
        pass

    assert mypyc_attr(allow_interpreted_subclasses=True)(Marked) is Marked
