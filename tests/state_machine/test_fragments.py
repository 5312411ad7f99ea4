"""A large command is executed by its last fragment, and only if all others have come before."""

from twisted_kv.state_machine.fragments import Fragment, Fragments


def fragments_of(id_, text):
    return [Fragment(id_, number, len(text), letter.encode()) for number, letter in enumerate(text)]


def added(collected, fragments):
    return [collected.add(fragment) for fragment in fragments]


def test_the_last_fragment_completes_the_command_once():
    collected, fragments = Fragments(), fragments_of(1, "abc")
    assert added(collected, [*fragments, fragments[-1]]) == [None, None, b"abc", None]
    assert collected.digest() == 0 and collected.take_changes() == {}


def test_a_command_with_a_gap_is_not_executed():
    """Paxos can fill the slot of a fragment with nothing, or with a fragment of another leader."""
    first, other = fragments_of(1, "abc"), fragments_of(2, "xyz")
    assert added(Fragments(), [first[0], first[2]]) == [None] * 2
    assert added(Fragments(), [first[0], other[1], first[2]]) == [None] * 3
    assert added(Fragments(), [first[0], other[0], first[1], first[2], other[1], other[2]])[2:] == [None] * 3 + [b"xyz"]


def test_a_restart_in_the_middle_continues_from_the_rows():
    before, after, fragments = Fragments(), Fragments(), fragments_of(1, "abc")
    added(before, fragments[:2])
    rows = before.take_changes()
    for name, value in rows.items():
        after.load(name, value)
    assert after.digest() == before.digest() != 0
    assert after.add(fragments[2]) == b"abc" and after.take_changes() == dict.fromkeys(rows)
