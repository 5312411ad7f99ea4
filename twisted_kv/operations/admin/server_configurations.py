"""``twisted-kv init``: derives all servers' configuration files and start commands from a cluster description.

Each configuration is checked by the servers' own parser (``server_settings``). The same description always gives the
same files.
"""

import ipaddress
import json
import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from twisted.internet.endpoints import quoteStringArgument

from twisted_kv.common.constants import CONTROLLERS_VARIABLE
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.atomic_file import write_atomically
from twisted_kv.operations.cluster_status.hosts import GroupHosts
from twisted_kv.settings.option_values import number
from twisted_kv.settings.server_settings import BadSettings, Kind, options_of, settings_from
from twisted_kv.state_machine.members import PAIR
from twisted_kv.storage.text_files import read_toml

PORT_MAX: Final = (1 << 16) - 1
CONTROLLERS_MIN: Final = 3
DERIVED_OPTIONS: Final = frozenset({"data", "listen", "node", "peer", "gid", "controller"})
"""Options that are derived from the description, so they cannot be set in it."""

_FILE_OPTIONS: Final = frozenset({"tls-ca", "tls-cert", "tls-key"})
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_GID: Final = re.compile(r"[1-9][0-9]{0,17}")
_ADDRESS: Final = re.compile(r"[A-Za-z0-9._:%-]+")


class InvalidDescription(ValueError):
    """The description is invalid; the text says why, in one line."""


@dataclass(frozen=True)
class LayoutHost:
    """A machine.

    Attributes:
        name: its name in the description.
        address: IP address or name at which other hosts reach it.
        interface: address that its servers bind; "" for all interfaces.
    """

    name: str
    address: str
    interface: str


@dataclass(frozen=True)
class LayoutServer:
    """One twistd process.

    Attributes:
        name: also the name of its file, its data directory and its systemd instance.
        kind: "controller" or "group".
        host: the host that it runs on.
        endpoint: its client endpoint.
        values: long option name → value, in the order of its file.
    """

    name: str
    kind: Kind
    host: LayoutHost
    endpoint: str
    values: Mapping[str, Any]


@dataclass(frozen=True)
class ClusterLayout:
    """Hosts and servers of a cluster.

    Attributes:
        hosts: the hosts, in the order of the description.
        controllers: the controllers, in node order.
        groups: each group's servers in node order, by gid.
    """

    hosts: tuple[LayoutHost, ...]
    controllers: tuple[LayoutServer, ...]
    groups: Mapping[int, tuple[LayoutServer, ...]]

    @property
    def servers(self) -> tuple[LayoutServer, ...]:
        """All servers, the controllers first."""
        return (*self.controllers, *(server for group in self.groups.values() for server in group))

    def servers_on(self, host: LayoutHost) -> tuple[LayoutServer, ...]:
        """Return the servers of a host."""
        return tuple(server for server in self.servers if server.host == host)


def parse_description(description: Mapping[str, Any]) -> ClusterLayout:
    """Return the hosts and servers of a description.

    Args:
        description: a parsed TOML file; ``EXAMPLE`` shows all keys.
    Raises:
        InvalidDescription: a key is unknown or missing, or a server would refuse its configuration.
    """
    _check_keys(description, {"data", "replicas", "hosts", "controllers", "groups", "options"}, "the description")
    data = description.get("data")
    if not isinstance(data, str) or not data:
        raise InvalidDescription("data is missing: the directory for the data directories of all servers")
    hosts = _parse_hosts(_get_table(description, "hosts"))
    places = _ServerBuilder(hosts, data.rstrip("/"), _parse_options(description.get("options", {})))
    replicas = _parse_replicas(description, hosts)
    of_controllers = {"hosts": [*hosts][: max(replicas, CONTROLLERS_MIN)]} if replicas else {}
    of_groups = {"hosts": [*hosts][:replicas]} if replicas else {}
    seats = places.assign_hosts(
        "controller", {**of_controllers, **_get_table(description, "controllers")}, "controllers"
    )
    controllers = places.make_servers("controller", 0, seats, ())
    groups: dict[int, tuple[LayoutServer, ...]] = {}
    endpoints = [server.endpoint for server in controllers]
    for gid, table in sorted(_parse_groups(_get_table(description, "groups")).items()):
        seats = places.assign_hosts(f"group-{gid}", {**of_groups, **table}, f"groups.{gid}")
        if replicas not in (0, len(seats)):
            raise InvalidDescription(
                f"groups.{gid}: replicas is {replicas}, but hosts has {len(seats)} entries: list one host for "
                "each replica"
            )
        groups[gid] = places.make_servers("group", gid, seats, endpoints)
    layout = ClusterLayout(tuple(hosts.values()), controllers, groups)
    for host in layout.hosts:
        if not layout.servers_on(host):
            raise InvalidDescription(
                f"no server is on the host {host.name!r}: list it in a group or in [controllers], or delete it "
                "from [hosts]"
            )
    if replicas == PAIR and (problems := _find_critical_hosts_of_pairs(layout)):
        raise InvalidDescription(problems[0])
    return layout


def format_toml(values: Mapping[str, Any]) -> str:
    """Return a TOML file of strings, numbers, booleans and arrays of strings."""
    return "".join(f"{key} = {_format_value(value)}\n" for key, value in values.items())


def find_critical_hosts(layout: ClusterLayout) -> list[str]:
    """Return a warning for each host whose failure would leave a group, or the controllers, without a majority."""
    lines = []
    groups = [(f"group {gid}", servers) for gid, servers in layout.groups.items() if len(servers) != PAIR]
    for title, servers in [("the controllers", layout.controllers), *groups]:
        group = _hosts_of(servers)
        for host, count in Counter(group.voters).items():
            if group.size > 1 and not group.has_majority([host]):
                lines.append(
                    f"{title}: {count} of {len(servers)} are on {host}, so the failure of that host leaves no majority"
                )
    return lines + _find_critical_hosts_of_pairs(layout)


def _find_critical_hosts_of_pairs(layout: ClusterLayout) -> list[str]:
    """Return a line for each host whose failure stops a group of two."""
    controllers, lines = _hosts_of(layout.controllers), []
    for gid, servers in layout.groups.items():
        group = _hosts_of(servers)
        for host, count in Counter(group.voters if group.is_pair else ()).items():
            if count == PAIR:
                lines.append(f"group {gid}: both servers are on {host}, and fail together")
            elif group.without([host], controllers) is None:
                lines.append(
                    f"group {gid} would stop with {host}: the other server goes on alone only if a majority of the "
                    f"controllers agrees, and {host} has {controllers.voters.count(host)} of {controllers.size}. Put "
                    "three controllers on three hosts; the third one can be small"
                )
    return lines


def _hosts_of(servers: Sequence[LayoutServer]) -> GroupHosts:
    return GroupHosts(tuple(server.host.name for server in servers), len(servers), is_pair=len(servers) == PAIR)


def find_shared_endpoints(layout: ClusterLayout) -> list[str]:
    """Return a line for each configured endpoint that several servers on one host would try to bind."""
    lines = []
    for host in layout.hosts:
        for option in ("web", "etcd", "redis"):
            users: dict[str, list[str]] = {}
            for server in layout.servers_on(host):
                if option in server.values:
                    users.setdefault(str(server.values[option]), []).append(server.name)
            for endpoint, names in users.items():
                if len(names) > 1 and not endpoint.startswith("tcp:0"):
                    which = ", ".join(names)
                    lines.append(f"{host.name}: {option} is {endpoint} for {which}: change it in all files but one")
    return lines


class _ServerBuilder:
    """Assigns hosts, names and ports to servers; no two servers of a host get the same port."""

    def __init__(self, hosts: Mapping[str, LayoutHost], data: str, options: Mapping[str, Any]) -> None:
        self._hosts = hosts
        self._data = data
        self._options = options
        self._used_ports: dict[tuple[str, int], str] = {}

    def assign_hosts(self, title: str, table: Mapping[str, Any], where: str) -> list[tuple[str, LayoutHost, int]]:
        """Return the name, host and port of each server in a table's list of hosts.

        If a host is listed more than once, each additional server on it gets the next port.
        """
        _check_keys(table, {"hosts", "port"}, where)
        names, port = table.get("hosts"), table.get("port")
        if not isinstance(names, list) or not names or not all(isinstance(name, str) for name in names):
            raise InvalidDescription(f"{where}: hosts must be a list of host names, one for each server")
        if port is None:
            raise InvalidDescription(f"{where}: port is missing: the port of the first server on each host")
        try:
            port = number(1, PORT_MAX)(port)
        except ValueError as error:
            raise InvalidDescription(f"{where}: port: {error}") from None
        seats: list[tuple[str, LayoutHost, int]] = []
        used: Counter[str] = Counter()
        for node, name in enumerate(names, 1):
            if name not in self._hosts:
                raise InvalidDescription(f"{where}: {name!r} is not in [hosts]: add it there, or correct the name")
            host = self._hosts[name]
            server = f"{title}-{node}"
            seats.append((server, host, self._reserve_port(server, host, port + used[name])))
            used[name] += 1
        return seats

    def make_servers(
        self, kind: Kind, gid: int, assigned: Sequence[tuple[str, LayoutHost, int]], controllers: Sequence[str]
    ) -> tuple[LayoutServer, ...]:
        """Build the servers and their options, and validate the options as a starting server would."""
        scheme = "tls" if "tls-ca" in self._options else "tcp"
        endpoints = [f"{scheme}:{quoteStringArgument(host.address)}:{port}" for _, host, port in assigned]
        peers = [f"{node}={endpoint}" for node, endpoint in enumerate(endpoints, 1)]
        servers = []
        for node, (name, host, port) in enumerate(assigned, 1):
            values: dict[str, Any] = {"gid": gid} if gid else {}
            values |= {
                "node": node,
                "data": f"{self._data}/{name}",
                "listen": _listen_endpoint(host, port),
                "peer": peers,
            }
            values |= {"controller": list(controllers)} if controllers else {}
            known = {option.name for option in options_of(kind)}
            values |= {
                key: _fill_placeholders(value, name, host) for key, value in self._options.items() if key in known
            }
            try:
                settings_from(kind, {}, {key: _checkable_value(key, value) for key, value in values.items()})
            except BadSettings as error:
                raise InvalidDescription(f"{name}: {error}") from None
            servers.append(LayoutServer(name, kind, host, endpoints[node - 1], values))
        return tuple(servers)

    def _reserve_port(self, name: str, host: LayoutHost, port: int) -> int:
        if not 0 < port <= PORT_MAX:
            raise InvalidDescription(f"{name}: port {port} is out of range: 1 to {PORT_MAX}")
        other = self._used_ports.setdefault((host.address, port), name)
        if other != name:
            raise InvalidDescription(
                f"{other} and {name} would both listen on port {port} of {host.name}: change one of the ports"
            )
        return port


def _parse_hosts(table: Mapping[str, Any]) -> dict[str, LayoutHost]:
    hosts = {}
    for name, value in table.items():
        if not _NAME.fullmatch(name):
            raise InvalidDescription(
                f"hosts: {name!r} is not a valid name: use letters and digits, and . _ - after the first one"
            )
        if isinstance(value, str):
            value = {"address": value, "interface": value if _is_ip(value) else ""}
        if not isinstance(value, Mapping):
            raise InvalidDescription(f"hosts.{name} must be an address, or a table of address and interface")
        _check_keys(value, {"address", "interface"}, f"hosts.{name}")
        address, interface = value.get("address"), value.get("interface", "")
        if not isinstance(address, str) or not _ADDRESS.fullmatch(address):
            raise InvalidDescription(
                f"hosts.{name}: {address!r} is not an address: use an IP address or a DNS name, without a port"
            )
        if not isinstance(interface, str):
            raise InvalidDescription(
                f"hosts.{name}: {interface!r} is not an interface: write the IP address to listen on, in quotes"
            )
        hosts[name] = LayoutHost(name, address, interface)
    return hosts


def _parse_replicas(description: Mapping[str, Any], hosts: Mapping[str, LayoutHost]) -> int:
    """Return the number of servers of each group; 0 if it is not given."""
    if "replicas" not in description:
        return 0
    try:
        replicas: int = number(1)(description["replicas"])
    except ValueError as error:
        raise InvalidDescription(f"replicas: {error}") from None
    if replicas > len(hosts):
        raise InvalidDescription(
            f"replicas is {replicas}, but [hosts] has only {len(hosts)}: add hosts, or lower replicas"
        )
    return replicas


def _parse_groups(table: Mapping[str, Any]) -> dict[int, Mapping[str, Any]]:
    groups = {}
    for key, value in table.items():
        if not _GID.fullmatch(key):
            raise InvalidDescription(f"groups: {key!r} is not a gid: use a number from 1")
        if not isinstance(value, Mapping):
            raise InvalidDescription(f"groups.{key} must be a table of hosts and port")
        groups[int(key)] = value
    return groups


def _parse_options(table: Any) -> Mapping[str, Any]:
    if not isinstance(table, Mapping):
        raise InvalidDescription("options must be a table")
    known = {option.name for kind in ("controller", "group") for option in options_of(kind)}
    for key in table:
        if key in DERIVED_OPTIONS:
            raise InvalidDescription(
                f"options: {key!r} cannot be set here: it is derived from the rest of the description"
            )
        if key not in known:
            raise InvalidDescription(
                f"options: no server of a cluster has the option {key!r}: twistd kv-group --help lists the options"
            )
    return table


def _get_table(description: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    table = description.get(key)
    if not isinstance(table, Mapping) or not table:
        raise InvalidDescription(f"[{key}] is missing: twisted-kv init --example shows a complete description")
    return table


def _check_keys(table: Mapping[str, Any], known: set[str], where: str) -> None:
    for key in table:
        if key not in known:
            raise InvalidDescription(f"{where}: unknown key {key!r}; there are {', '.join(sorted(known))}")


def _is_ip(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _listen_endpoint(host: LayoutHost, port: int) -> str:
    return f"tcp:{port}:interface={quoteStringArgument(host.interface)}" if host.interface else f"tcp:{port}"


def _checkable_value(key: str, value: Any) -> Any:
    """Return an option's value, or a placeholder if it refers to a path that exists only on the server's host."""
    if key == "data" and value.startswith("~"):
        return "/"
    return __file__ if key in _FILE_OPTIONS and isinstance(value, str) and value else value


def _fill_placeholders(value: Any, name: str, host: LayoutHost) -> Any:
    return value.replace("{name}", name).replace("{host}", host.name) if isinstance(value, str) else value


def _format_value(value: Any) -> str:
    if isinstance(value, list):
        return "[" + ", ".join(map(_format_value, value)) + "]"
    # JSON strings are TOML strings, except that TOML requires DEL to be escaped.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


CONFIG_DIRECTORY: Final = "/etc/twisted-kv"
"""Directory in which the systemd units expect the configuration files."""
STEPS_FILE: Final = "STEPS.txt"

EXAMPLE: Final = """\
# A cluster: twisted-kv init cluster.toml --out DIR

# The directory for the data of all servers. Each one has its own in it, such as controller-1 or group-100-2.
data = "/var/lib/twisted-kv"

# For groups of two servers, set this and delete the lists of hosts below. The first two hosts then have the data, and
# the first three a controller each.
# replicas = 2

# The machines: a name of your choice, and the address at which the others reach it. Servers listen on this address if
# it is an IP address, otherwise on all interfaces; { address = "kv1.example.org", interface = "10.0.0.1" } sets both.
[hosts]
alpha = "10.0.0.1"
beta = "10.0.0.2"
gamma = "10.0.0.3"

# One server for each host in the list. Use three or five, on different hosts: any minority of them can fail. If a host
# is listed twice, its second server gets the next port.
[controllers]
hosts = ["alpha", "beta", "gamma"]
port = 7001

# One table for each group of servers; the keys are divided among the groups. The number is the gid.
[groups.100]
hosts = ["alpha", "beta", "gamma"]
port = 7101

[groups.101]
hosts = ["alpha", "beta", "gamma"]
port = 7201

# Options for the files of all servers that have them: see docs/reference/options.md. {name} stands for the name of
# the server, {host} for that of its host.
[options]
# No encryption or authentication: use this only if nobody else can reach these ports.
insecure = true
# shards = 128
# log-bytes-max = 33554432
"""


# ── files ──────────────────────────────────────────────────────────────────────────────────────────


def config_files(layout: ClusterLayout) -> dict[str, str]:
    """Return each server's configuration file, as a dict from its path in the output directory to its text."""
    return {f"{server.host.name}/{server.name}.toml": format_toml(server.values) for server in layout.servers}


def find_new_groups(layout: ClusterLayout, directory: Path) -> list[int]:
    """Return the gids of the groups that have no configuration files in a directory yet.

    Existing groups must be unchanged in the description. A node number is a position in the group's list of hosts, so
    changing that list would renumber running servers.

    Raises:
        CommandRefused: the files of the controllers or of a group do not match the description.
    """
    new = []
    for gid, servers in {0: layout.controllers, **layout.groups}.items():
        title, prefix = (f"group {gid}", f"group-{gid}") if gid else ("the controllers", "controller")
        existing = {str(path.relative_to(directory)) for path in directory.glob(f"*/{prefix}-[0-9]*.toml")}
        described = {f"{server.host.name}/{server.name}.toml": server for server in servers}
        if not existing:
            if not gid:
                raise CommandRefused(
                    f"{directory} has no files of controllers: give --out the directory of the first run of init, or "
                    "leave out --only-new for a new cluster"
                )
            new.append(gid)
        for name in sorted(existing):
            if name not in described or not _agrees(directory / name, described[name]):
                advice = " To add other groups all the same, delete this group from the description." if gid else ""
                raise CommandRefused(
                    f"the servers of {title} in the description differ from those in {directory / name}, and "
                    "--only-new can add only whole groups; no file was written. Change the servers of a running "
                    f"cluster with twisted-kv member add, remove or replace.{advice}"
                )
    return new


def _agrees(file: Path, server: LayoutServer) -> bool:
    """Return whether an existing file lists the same peers as the described server.

    A file that lists no peers or cannot be parsed also counts, because the operator may have edited it.
    """
    try:
        return bool(read_toml(str(file)).get("peer") in (None, server.values["peer"]))
    except ValueError:
        return True


def format_steps(layout: ClusterLayout, new_groups: Sequence[int] | None = None) -> str:
    """Return the commands that start the servers and join the groups, for all groups or only ``new_groups``."""
    groups = {gid: layout.groups[gid] for gid in (layout.groups if new_groups is None else new_groups)}
    if not groups:
        return "# The description has no new group.\n"
    lines = []
    for host in layout.hosts:
        servers = [each for each in layout.servers_on(host) if new_groups is None or each.values.get("gid") in groups]
        if not servers:
            continue
        files = "*.toml" if new_groups is None else f" {host.name}/".join(f"{each.name}.toml" for each in servers)
        lines += [
            f"# On {host.name} ({host.address}): copy {host.name}/{files} to {CONFIG_DIRECTORY}/, then",
            f"systemctl enable --now {' '.join(map(systemd_unit, servers))}",
            "# or, without systemd, each of",
            *[f"twistd --nodaemon --pidfile= {twistd_arguments(server)}" for server in servers],
            "",
        ]
    lines += [
        "# Once, when all servers are running, on a machine that can reach them:",
        f"export {CONTROLLERS_VARIABLE}='{','.join(server.endpoint for server in layout.controllers)}'",
        f"twisted-kv --timeout 60 join {' '.join(map(_join_argument, groups.items()))}",
        "twisted-kv status",
    ]
    return "\n".join(lines) + "\n"


def systemd_unit(server: LayoutServer) -> str:
    """Return the systemd unit of a server (docs/deploy/systemd)."""
    return f"kv-{server.kind}@{server.name}"


def twistd_arguments(server: LayoutServer) -> str:
    """Return the arguments of ``twistd`` that start a server."""
    return f"kv-{server.kind} --config {CONFIG_DIRECTORY}/{server.name}.toml"


def write_files(directory: Path, files: dict[str, str], force: bool) -> None:
    """Write all files, or none if one exists and ``force`` is not set.

    Raises:
        CommandRefused: a file exists.
        OSError: a file cannot be written.
    """
    existing = [name for name in files if os.path.lexists(directory / name)]
    if existing and not force:
        raise CommandRefused(
            f"{directory / existing[0]} already exists; --force overwrites it and all files of this cluster, "
            "--only-new keeps them"
        )
    for name, text in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with write_atomically(str(path)) as file:
            file.write(text)


def _join_argument(group: tuple[int, tuple[LayoutServer, ...]]) -> str:
    gid, servers = group
    return f"'{gid}={','.join(server.endpoint for server in servers)}'"


def read_description(file: Path) -> dict[str, Any]:
    """Return the content of a TOML file; raise InvalidDescription if it cannot be read."""
    try:
        return read_toml(str(file))
    except ValueError as error:
        raise InvalidDescription(" ".join(str(error).split())) from None
