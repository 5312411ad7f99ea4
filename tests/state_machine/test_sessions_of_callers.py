"""Only the user who opened a session can use it, since session numbers can be guessed."""

import pytest

from tests.state_machine.scripted_groups import CLUSTER, Group, History
from twisted_kv.state_machine.commands import AdoptUsers, Done, Expired, Open, Operation, Write
from twisted_kv.state_machine.shards import shard
from twisted_kv.state_machine.users import User, Users

BOB, EVE, SERVER = "user:bob", "user:eve", ""


def group():
    found = Group(1)
    history = History(1)
    found.configure(history.assign(1))
    found.apply(AdoptUsers(CLUSTER, Users(1, (User("bob", writes=("b",), reads=("b",)), User("eve")))))
    return found


def write(group, caller, session, sequence, verb="h", floor=1):
    return group.apply(Write((Operation(verb, "b", "v", session, sequence, floor),), caller))[0]


def test_a_retry_by_another_user_gets_no_result():
    """The stored result of a put_hash is the old value of the key."""
    group_of_bob = group()
    session = group_of_bob.apply(Open((0,), bytes(16), BOB))[0].value
    write(group_of_bob, BOB, session, 1, "p")
    assert write(group_of_bob, BOB, session, 2) == Done("v")
    for caller in (EVE, "user:nobody", "admin:alice", SERVER):
        assert write(group_of_bob, caller, session, 2) == Expired()
    assert write(group_of_bob, BOB, session, 2) == Done("v")


def test_other_users_cannot_move_the_floor_or_use_a_sequence():
    group_of_bob = group()
    session = group_of_bob.apply(Open((0,), bytes(16), BOB))[0].value
    assert write(group_of_bob, EVE, session, 1) == Expired()
    assert write(group_of_bob, EVE, session, 10**9, floor=10**9) == Expired()
    assert write(group_of_bob, BOB, session, 1, "p") == Done(None)


def test_a_put_with_the_right_needs_a_session_of_its_own():
    group_of_bob = group()
    session = group_of_bob.apply(Open((0,), bytes(16), EVE))[0].value
    assert [write(group_of_bob, caller, session, 1, "p") for caller in (BOB, "admin:alice", SERVER)] == [Expired()] * 3
    assert write(group_of_bob, EVE, session, 1, "p").error == "NotAuthorized"


@pytest.mark.pure
def test_a_put_of_a_user_leaves_the_same_state_on_the_short_path(monkeypatch):
    """Members of older versions take the long one."""
    digests = []
    for put_new in (shard.Shard.put_new, lambda *_: False):
        monkeypatch.setattr(shard.Shard, "put_new", put_new)
        group_of_bob = group()
        session = group_of_bob.apply(Open((0,), bytes(16), BOB))[0].value
        assert [write(group_of_bob, BOB, session, sequence, "p") for sequence in (1, 2, 2)] == [Done(None)] * 3
        digests.append(group_of_bob.machine.digest())
    assert digests[0] == digests[1]


def test_users_with_the_same_nonce_get_different_sessions():
    """Also after a restart."""
    group_of_bob = group()
    numbers = [group_of_bob.apply(Open((0,), bytes(16), caller))[0].value for caller in (BOB, EVE, SERVER, BOB)]
    assert numbers == [1, 2, 3, 1]
    group_of_bob.checkpoint()
    group_of_bob.restart()
    assert write(group_of_bob, EVE, 1, 1, "p") == Expired()
    assert write(group_of_bob, BOB, 1, 1, "p") == Done(None)
    assert group_of_bob.apply(Open((0,), bytes(16), BOB)) == (Done(1),)
