import pytest

from twisted_kv.operations.admin.group_servers import ChangedEndpoints, endpoints_after
from twisted_kv.state_machine.members import formed_members

INNER = {node: f"inner{node}" for node in range(1, 6)}
PROXIES = ("proxy1", "proxy2", "proxy3")


def after(*nodes: int) -> ChangedEndpoints:
    return ChangedEndpoints(tuple([f"proxy{node}" if node < 4 else INNER[node] for node in nodes]))


@pytest.mark.parametrize(
    ("answering", "voters", "added", "removed", "expected"),
    [
        ((1, 2, 3), (1, 2, 3, 4), 4, 0, after(1, 2, 3, 4)),
        ((1, 3), (1, 2, 3, 4), 4, 0, after(1, 2, 3, 4)),
        ((1, 2, 3), (1, 2, 3), 4, 0, after(1, 2, 3)),  # still a learner
        ((1, 2, 3), (1, 3), 0, 2, after(1, 3)),  # it has not stopped yet
        ((1, 3), (1, 3), 0, 2, after(1, 3)),
        ((1, 3), (1, 3, 4), 4, 2, after(1, 3, 4)),
        ((1, 2), (1, 3), 0, 2, after(1, 3)),  # node 3 does not answer, and stays
        ((1,), (1, 3), 0, 2, ChangedEndpoints(PROXIES, ("proxy2", "proxy3"))),
    ],
)
def test_other_endpoints_stay_as_they_are(
    answering: tuple[int, ...], voters: tuple[int, ...], added: int, removed: int, expected: ChangedEndpoints
) -> None:
    """Clients use proxies, the servers do not."""
    members = formed_members(dict.fromkeys(voters, "a"), INNER)
    nodes = {f"proxy{node}": node for node in answering}
    new = (added, INNER[added]) if added else None
    assert endpoints_after(PROXIES, nodes, members, new, removed) == expected
    # A command that was interrupted before or after this step is given again.
    again = endpoints_after(expected.endpoints, nodes, members, new, removed)
    assert again.endpoints == expected.endpoints


def test_without_proxies_no_server_has_to_answer() -> None:
    members = formed_members({1: "a", 3: "c", 4: "d"}, INNER)
    listed = ("inner1", "inner2", "inner3")
    assert endpoints_after(listed, {}, members, (4, "inner4"), 2).endpoints == ("inner1", "inner3", "inner4")
