"""The configuration of all servers, derived from one description."""

import tomllib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.operations.admin.server_configurations import (
    InvalidDescription,
    find_critical_hosts,
    find_shared_endpoints,
    format_toml,
    parse_description,
)

THREE = ["a", "b", "c"]


def described(**changes: Any) -> dict[str, Any]:
    """Return a valid description with these changes; None removes a key."""
    whole = {
        "data": "/d",
        "hosts": {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3"},
        "controllers": {"hosts": THREE, "port": 7001},
        "groups": {"100": {"hosts": THREE, "port": 7101}},
        "options": {"insecure": True},
        **changes,
    }
    return {key: value for key, value in whole.items() if value is not None}


def test_the_options_of_each_server() -> None:
    layout = parse_description(described())
    assert [server.name for server in layout.servers_on(layout.hosts[1])] == ["controller-2", "group-100-2"]
    assert layout.controllers[1].values == {
        "node": 2,
        "data": "/d/controller-2",
        "listen": "tcp:7001:interface=10.0.0.2",
        "peer": ["1=tcp:10.0.0.1:7001", "2=tcp:10.0.0.2:7001", "3=tcp:10.0.0.3:7001"],
        "insecure": True,
    }
    member = layout.groups[100][2]
    assert (member.kind, member.endpoint) == ("group", "tcp:10.0.0.3:7101")
    assert member.values["gid"] == 100
    assert member.values["controller"] == [server.endpoint for server in layout.controllers]


@pytest.mark.slow
def test_endpoints_of_servers_with_certificates_use_tls() -> None:
    """The files of the certificates do not exist on this machine."""
    options = {"tls-ca": "/etc/kv/ca.pem", "tls-cert": "/etc/kv/{name}.pem", "tls-key": "/etc/kv/{name}.key"}
    member = parse_description(described(options=options)).groups[100][0]
    assert member.endpoint == "tls:10.0.0.1:7101"
    assert all(f"=tls:10.0.0.{node}:7101" in member.values["peer"][node - 1] for node in (1, 2, 3))
    assert member.values["controller"] == [f"tls:10.0.0.{node}:7001" for node in (1, 2, 3)]
    assert member.values["tls-cert"] == "/etc/kv/group-100-1.pem"


def test_the_same_description_gives_the_same_files() -> None:
    """The order of the groups in the description does not matter."""
    one = {"hosts": ["a", "b", "c"], "port": 1}
    two = {"hosts": ["a", "b", "c"], "port": 2}
    first, second = (
        parse_description(described(groups=groups)) for groups in ({"10": one, "9": two}, {"9": two, "10": one})
    )
    assert list(first.groups) == [9, 10]
    assert [(server.name, format_toml(server.values)) for server in first.servers] == [
        (server.name, format_toml(server.values)) for server in second.servers
    ]


def test_the_second_server_on_a_host_has_the_next_port() -> None:
    layout = parse_description(
        described(
            hosts={"a": "127.0.0.1"},
            controllers={"hosts": ["a"] * 3, "port": 5},
            groups={"1": {"hosts": ["a", "a"], "port": 8}},
        )
    )
    assert [server.endpoint.rpartition(":")[2] for server in layout.servers] == ["5", "6", "7", "8", "9"]


@pytest.mark.parametrize(
    ("host", "endpoint", "listen"),
    [
        ("127.0.0.1", "tcp:127.0.0.1:7001", "tcp:7001:interface=127.0.0.1"),
        ("kv1.example.org", "tcp:kv1.example.org:7001", "tcp:7001"),
        ("fd00::1", r"tcp:fd00\:\:1:7001", r"tcp:7001:interface=fd00\:\:1"),
        ({"address": "kv1", "interface": "10.1.1.1"}, "tcp:kv1:7001", "tcp:7001:interface=10.1.1.1"),
        ({"address": "10.1.1.1"}, "tcp:10.1.1.1:7001", "tcp:7001"),
    ],
)
def test_endpoints_and_interfaces_of_a_host(host: Any, endpoint: str, listen: str) -> None:
    [server, _] = parse_description(
        described(
            hosts={"a": host}, controllers={"hosts": ["a"], "port": 7001}, groups={"1": {"hosts": ["a"], "port": 1}}
        )
    ).servers
    assert (server.endpoint, server.values["listen"]) == (endpoint, listen)


def test_options_are_given_to_the_servers_that_have_them() -> None:
    layout = parse_description(described(options={"insecure": True, "shards": 12, "log-bytes-max": -1}))
    assert layout.controllers[0].values["shards"] == 12
    assert "shards" not in layout.groups[100][0].values
    assert layout.groups[100][0].values["log-bytes-max"] == -1


def test_placeholders_are_replaced_by_server_and_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """For files that differ between servers, such as certificates."""
    from twisted_kv.operations.admin import server_configurations

    asked: list[Any] = []
    monkeypatch.setattr(server_configurations, "settings_from", lambda kind, given, values: asked.append(values))
    parse_description(described(options={"consensus": "/etc/{host}/{name}.pem", "insecure": True}))
    assert [values["consensus"] for values in asked[:2]] == ["/etc/a/controller-1.pem", "/etc/b/controller-2.pem"]


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"data": None}, "data is missing"),
        ({"data": 3}, "data is missing"),
        ({"hosts": None}, "[hosts] is missing"),
        ({"groups": {}}, "[groups] is missing"),
        ({"shards": 12}, "unknown key 'shards'"),
        ({"hosts": {"a": "10.0.0.1", "b": "10.0.0.2"}}, "'c' is not in [hosts]"),
        (
            {"hosts": {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3", "d": "10.0.0.4"}},
            "no server is on the host 'd'",
        ),
        ({"hosts": {"../x": "10.0.0.1"}}, "'../x' is not a valid name"),
        ({"hosts": {"a": "10.0.0.1;reboot"}}, "is not an address"),
        ({"hosts": {"a": 3}}, "must be an address, or a table"),
        ({"hosts": {"a": {"addres": "x"}}}, "unknown key 'addres'"),
        ({"hosts": {"a": {"address": "x", "interface": 3}}}, "3 is not an interface"),
        ({"controllers": {"hosts": [], "port": 1}}, "hosts must be a list of host names"),
        ({"controllers": {"hosts": THREE, "port": "seven"}}, "'seven' is not a number"),
        ({"controllers": {"hosts": THREE, "port": 7.5}}, "7.5 is not a whole number"),
        ({"controllers": {"hosts": THREE}}, "controllers: port is missing"),
        ({"controllers": {"hosts": THREE, "port": 0}}, "0 is out of range: it must be 1 to 65535"),
        ({"controllers": {"hosts": THREE, "port": 65536}}, "65536 is out of range"),
        ({"controllers": {"hosts": THREE, "port": 7001, "shards": 3}}, "unknown key 'shards'"),
        (
            {"controllers": {"hosts": THREE, "port": 7101}},
            "controller-1 and group-100-1 would both listen on port 7101",
        ),
        ({"groups": {"0": {"hosts": THREE, "port": 1}}}, "'0' is not a gid"),
        ({"groups": {"x": {"hosts": THREE, "port": 1}}}, "'x' is not a gid"),
        ({"groups": {"1": 3}}, "groups.1 must be a table"),
        ({"options": 3}, "options must be a table"),
        ({"options": {"gid": 3}}, "'gid' cannot be set here"),
        ({"options": {"advertise": "tcp:a:1"}}, "no server of a cluster has the option 'advertise'"),
        ({"options": {"insecure": "yes"}}, "controller-1: --insecure: 'yes' is neither true nor false"),
        ({"options": {"tls-ca": "ca.pem", "tls-cert": "a.pem"}}, "controller-1: --tls-key missing"),
        ({"options": {"tls-ca": ""}}, "controller-1: --tls-ca: it is empty"),
        ({"options": {"insecure": True, "shards": 0}}, "controller-1: --shards: 0 is out of range"),
        ({"options": {}}, "controller-1: --listen tcp:7001:interface=10.0.0.1 can be reached from other machines"),
    ],
)
def test_an_invalid_description_is_refused_with_its_cause(changes: dict[str, Any], line: str) -> None:
    with pytest.raises(InvalidDescription) as caught:
        parse_description(described(**changes))
    assert line in str(caught.value)
    assert "\n" not in str(caught.value)


def test_hosts_that_a_majority_depends_on_are_reported() -> None:
    assert find_critical_hosts(parse_description(described())) == []
    assert find_critical_hosts(parse_description(described(controllers={"hosts": ["a", "a", "c"], "port": 1}))) == [
        "the controllers: 2 of 3 are on a, so the failure of that host leaves no majority"
    ]
    groups = {"7": {"hosts": ["a", "a", "b", "c"], "port": 1}, "8": {"hosts": ["a", "a", "b", "b", "c"], "port": 90}}
    assert find_critical_hosts(parse_description(described(groups=groups))) == [
        "group 7: 2 of 4 are on a, so the failure of that host leaves no majority"
    ]


ANY_VALUE = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=5)
    | st.sampled_from(["a", "b", "9" * 5000]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["a", "hosts", "port", "1", "9" * 5000, "shards", "address", "interface", ""]),
            inner,
            max_size=4,
        )
    ),
    max_leaves=8,
)


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["data", "hosts", "controllers", "groups", "options"]), ANY_VALUE))
def test_any_description_is_accepted_or_refused_in_one_line(changes: dict[str, Any]) -> None:
    try:
        parse_description(described(**changes))
    except InvalidDescription as error:
        assert "\n" not in str(error)


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["a", "b-c"]), st.text() | st.booleans() | st.integers() | st.lists(st.text())))
def test_written_toml_can_be_read_back(values: dict[str, Any]) -> None:
    assert tomllib.loads(format_toml(values)) == values


def test_numbers_may_be_strings() -> None:
    text = described(controllers={"hosts": THREE, "port": "7001"})
    assert parse_description(text) == parse_description(described())


def test_a_home_directory_is_not_expanded_on_this_machine() -> None:
    layout = parse_description(described(data="~nobody-here/kv"))
    assert layout.controllers[0].values["data"] == "~nobody-here/kv/controller-1"


def test_endpoints_that_several_servers_of_a_host_would_bind() -> None:
    """All but the first would refuse to start."""
    options = {"insecure": True, "web": "tcp:9100", "etcd": "unix:/run/{name}"}
    assert find_shared_endpoints(parse_description(described(options=options))) == [
        f"{host}: web is tcp:9100 for controller-{node}, group-100-{node}: change it in all files but one"
        for node, host in enumerate(THREE, 1)
    ]
    assert find_shared_endpoints(parse_description(described())) == []


def pairs(**changes: Any) -> dict[str, Any]:
    return described(**{"replicas": 2, "controllers": {"port": 7001}, "groups": {"100": {"port": 7101}}, **changes})


def test_two_replicas_get_three_controllers_on_three_hosts() -> None:
    layout = parse_description(pairs())
    assert [server.host.name for server in layout.controllers] == THREE
    assert [server.host.name for server in layout.groups[100]] == ["a", "b"]
    assert find_critical_hosts(layout) == []


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"controllers": {"hosts": ["a", "a", "c"], "port": 7001}}, "would stop with a: .* a has 2 of 3"),
        ({"hosts": {"a": "10.0.0.1", "b": "10.0.0.2"}}, "would stop with a: .* a has 1 of 2"),
        ({"groups": {"100": {"hosts": ["b", "b"], "port": 7101}}}, "both servers are on b"),
        ({"groups": {"100": {"hosts": THREE, "port": 7101}}}, "replicas is 2, but hosts has 3 entries"),
        ({"replicas": 4}, "has only 3"),
        ({"replicas": "two"}, "replicas: "),
    ],
)
def test_groups_of_two_that_one_host_would_stop_are_refused(changes: dict[str, Any], reason: str) -> None:
    with pytest.raises(InvalidDescription, match=reason):
        parse_description(pairs(**changes))
