"""Settings of a server, from the command line and a TOML file; the command line takes precedence.

The table of options has the name, services, reader and default of each. An error is one line (``BadSettings``) that
names the option and the reason.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final, Literal

from twisted_kv.common.constants import (
    BACKUP_SECONDS_DEFAULT,
    BACKUP_SECONDS_MAX,
    BACKUP_SECONDS_MIN,
    BACKUPS_KEPT_DEFAULT,
    BACKUPS_KEPT_MAX,
    CONNECTIONS_DEFAULT_MAX,
    CONNECTIONS_DEFAULT_MIN,
    HISTORY_BYTES_DEFAULT,
    HISTORY_SECONDS_DEFAULT,
    HOST_PORT_DEFAULT,
    LOG_BYTES_MAX_DEFAULT,
    MIB,
    PLACES_MAX,
    REPLACE_SECONDS_DEFAULT,
    SHARDS_DEFAULT,
    SHARDS_MAX,
    VALUE_BYTES_CEILING,
    VALUE_BYTES_DEFAULT,
)
from twisted_kv.consensus.paxos.ballots import NODES_MAX
from twisted_kv.settings.credentials import Credentials
from twisted_kv.settings.option_values import (
    number,
    one_of,
    read_address,
    read_client_endpoint,
    read_contact,
    read_controllers,
    read_directory,
    read_file,
    read_flag,
    read_log_bytes,
    read_memory,
    read_names,
    read_peers,
    read_seconds,
    read_server_endpoint,
    read_space,
    read_text,
)
from twisted_kv.transport.endpoints import (
    TLS_SERVERS,
    check_secured,
    is_plain_tcp,
    loopback_only,
)

Kind = Literal["controller", "group", "node", "host"]

COMPARE_SECONDS_DEFAULT: Final = 3600
ROUND_TRIP_MS_DEFAULT: Final = 100
ETCD_SPACE: Final = "default"
NODE_LISTEN: Final = "tcp:7000:interface=127.0.0.1"
_REQUIRED: Final[Any] = sentinel("_REQUIRED")


class BadSettings(ValueError):
    """An option is wrong or missing; the message is one line with the reason."""


@dataclass(frozen=True)
class Settings:
    """Settings of one process. A kv-node derives the settings of its controller and its group from them.

    Attributes:
        kind: "controller", "group", "node" or "host".
        data: directory of the data.
        listen: Twisted server endpoint to bind.
        node: number of this replica among its peers, from 1.
        peers: node → Twisted client endpoint, by which this process connects to it; includes this replica.
        controllers: client endpoints of the controllers; empty for a controller.
        gid: the group; 0 for a controller.
        consensus: "raft" or "paxos".
        shards: the number of shards if this controller creates the cluster, or None for the default.
        value_bytes_max: the value size limit if this controller creates the cluster, or None for the default.
        log_bytes_max: the size above which the log is truncated, or -1 for never.
        compare_seconds: the interval between consistency checks, or -1 if this member starts none.
        round_trip_ms: the longest round trip to a peer, from which heartbeats and election timeouts are derived.
        insecure: allow binding beyond loopback without TLS.
        tls_ca, tls_cert, tls_key: certificate files; all or none.
        requests_per_second: the rate limit per client, which needs TLS, or None for no limit.
        advertise: the client endpoint that a kv-node puts into its configuration, or None to derive it from ``listen``.
        web: the HTTP server endpoint for metrics, health checks and the console, if any.
        etcd: the server endpoint for etcd clients, if any.
        etcd_space: name of the space that they use.
        redis: the server endpoint for Redis clients, if any.
        log_format: "text" (the log of twistd) or "json".
        joins: whether this replica waits to be added to an existing group.
        is_spare: whether it is added as a spare.
        replace_seconds: how long a voter may be unresponsive before a spare replaces it, or -1 for never.
        history_seconds, history_bytes: limits of the changes that are kept for watches.
        connections_max: the connection limit per client port, or None to derive it from the open file limit.
        address, port, zone, servers: a host's options, or None for the stored value or the default.
        join_token, join_file: the token with which a host joins, or the file that has it.
        contact: the address and port of a host that knows the controllers' current addresses.
        certificate_names: the names that a host's certificate covers, in addition to its address.
        stored_options: the raw values of the options that a host keeps for its next start, by name.
        memory_max: the memory limit, or None to derive it from the machine, cgroups and resource limits.
        host_id: a host's ID, once it has one.
        backup_to, backup_every, backup_keep: a kv-node's backup options, or None if they are not given.
    """

    kind: Kind
    data: Path
    listen: str
    node: int = 1
    peers: Mapping[int, str] = frozendict()
    controllers: tuple[str, ...] = ()
    gid: int = 0
    consensus: str = "raft"
    shards: int | None = None
    value_bytes_max: int | None = None
    log_bytes_max: int = LOG_BYTES_MAX_DEFAULT
    compare_seconds: int = COMPARE_SECONDS_DEFAULT
    round_trip_ms: int = ROUND_TRIP_MS_DEFAULT
    insecure: bool = False
    tls_ca: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    requests_per_second: int | None = None
    advertise: str | None = None
    web: str | None = None
    etcd: str | None = None
    etcd_space: str = ETCD_SPACE
    log_format: str = "text"
    joins: bool = False
    redis: str | None = None
    is_spare: bool = False
    replace_seconds: int = REPLACE_SECONDS_DEFAULT
    history_seconds: int = HISTORY_SECONDS_DEFAULT
    history_bytes: int = HISTORY_BYTES_DEFAULT
    connections_max: int | None = None
    address: str | None = None
    port: int | None = None
    zone: str | None = None
    servers: int | None = None
    join_token: str | None = field(default=None, repr=False)
    join_file: Path | None = None
    contact: tuple[str, int | None] | None = None
    host_id: str = ""
    memory_max: int | None = None
    certificate_names: tuple[str, ...] = ()
    backup_to: str | None = None
    backup_every: int | None = None
    backup_keep: int | None = None
    stored_options: Mapping[str, Any] = field(default_factory=dict, compare=False)

    @property
    def credentials(self) -> Credentials | None:
        """Certificate files; None without TLS."""
        if self.tls_ca is None:
            return None
        return Credentials(self.tls_ca, self.tls_cert, self.tls_key)


def settings_from(kind: Kind, given: Mapping[str, Any], config: Mapping[str, Any], file: str = "") -> Settings:
    """Return the settings of one server.

    Args:
        kind: the kind of service.
        given: the command line's values by option name, each a string, a list of strings, or True.
        config: the TOML file's values by option name. Numbers and booleans may have their own types.
        file: that file's name, for error messages.
    Raises:
        BadSettings: an option is unknown, missing or wrong.
    """
    known = {option.name: option for option in options_of(kind)}
    place = f"--config {file}: " if file else ""
    for name in config:
        if name not in known:
            similar = get_close_matches(name.lower().replace("_", "-"), known, 1)
            advice = f"did you mean {similar[0]!r}?" if similar else f"kv-{kind} has {', '.join(sorted(known))}"
            raise BadSettings(f"{place}unknown key {name!r}; {advice}")
    values: dict[str, Any] = {"kind": kind, "listen": ""}
    for name, option in known.items():
        raw = given.get(name, config.get(name))
        if raw is None:
            if option.default is _REQUIRED:
                raise BadSettings(f"--{name} is missing: give it on the command line, or in the file of --config")
            value = option.default
        else:
            try:
                value = option.read(raw)
            except ValueError as error:
                raise BadSettings(f"{'' if name in given else place}--{name}: {error}") from None
        values[option.attribute] = value
    values["joins"] = values.get("joins") or values.get("is_spare", False)
    settings = Settings(**values)
    _check_together(settings)
    return settings


def _check_together(settings: Settings) -> None:
    if settings.kind == "host":  # the other checks depend on its directory (operations/hosts/host_start)
        if settings.join_token and settings.join_file:
            raise BadSettings("--join and --join-file exclude each other: give the token in one way")
        return
    if settings.backup_to is None and (settings.backup_every or settings.backup_keep):
        raise BadSettings("--backup-every and --backup-keep need --backup-to, which says where to keep the backups")
    if settings.kind != "node" and not settings.joins and not settings.peers:
        raise BadSettings(
            "--peer is missing: give --peer N=tcp:HOST:PORT for each member of a new group, or --join if the group "
            "exists already"
        )
    if settings.kind != "node" and not settings.joins and settings.node not in settings.peers:
        raise BadSettings(
            f"--node {settings.node} is not among the peers: list it as --peer {settings.node}=ENDPOINT too, or give "
            "--join in place of --peer if the group exists already"
        )
    highest = max(settings.peers, default=settings.node)
    if settings.consensus == "paxos" and highest >= NODES_MAX:
        raise BadSettings(f"node {highest}: with --consensus paxos nodes are numbered below {NODES_MAX}")
    files = {"tls-ca": settings.tls_ca, "tls-cert": settings.tls_cert, "tls-key": settings.tls_key}
    missing = [f"--{name}" for name, path in files.items() if path is None]
    if 0 < len(missing) < len(files):
        raise BadSettings(f"{' and '.join(missing)} missing: TLS needs an authority, a certificate and its key")
    if not missing:
        _check_tls_endpoints(settings)
    if missing and settings.requests_per_second is not None:
        raise BadSettings("--requests-per-second needs authentication: give --tls-ca, --tls-cert and --tls-key")
    if missing and not settings.insecure and not loopback_only(settings.listen):
        raise BadSettings(
            f"--listen {settings.listen} can be reached from other machines, and nothing is encrypted or "
            "authenticated: give --tls-ca, --tls-cert and --tls-key (twisted-kv certs makes them), bind to loopback "
            "(tcp:PORT:interface=127.0.0.1), or give --insecure"
        )
    for option, endpoint in (("web", settings.web), ("etcd", settings.etcd), ("redis", settings.redis)):
        if endpoint is not None and missing and not settings.insecure and not loopback_only(endpoint):
            raise BadSettings(
                f"--{option} {endpoint} can be reached from other machines, and nothing on it is encrypted or "
                "authenticated: give --tls-ca, --tls-cert and --tls-key, bind to loopback "
                "(tcp:PORT:interface=127.0.0.1), or give --insecure"
            )
        if endpoint is not None and option != "web" and settings.kind == "controller" and not missing:
            raise BadSettings(
                f"--{option} {endpoint}: with authentication, controllers may not read or write keys: give the option "
                "to members of groups"
            )


def _check_tls_endpoints(settings: Settings) -> None:
    """Check that a server with TLS has only TLS endpoints. Otherwise it would start, but reach no other server."""
    if not is_plain_tcp(settings.listen):
        raise BadSettings(
            f"--listen {settings.listen} cannot be used with --tls-cert: give tcp:PORT, which is then served "
            "with TLS, or leave out the --tls options: a Unix socket needs no TLS"
        )
    for option, bound in (("web", settings.web), ("etcd", settings.etcd), ("redis", settings.redis)):
        if bound is not None and bound.partition(":")[0] in TLS_SERVERS:
            raise BadSettings(
                f"--{option} {bound} cannot be used with --tls-cert: give tcp:PORT, which is then served with TLS"
            )
    dialled = [("peer", endpoint) for endpoint in settings.peers.values()]
    dialled += [("controller", endpoint) for endpoint in settings.controllers]
    dialled += [("advertise", settings.advertise)] if settings.advertise is not None else []
    for option, endpoint in dialled:
        try:
            check_secured(endpoint)
        except ValueError as error:
            raise BadSettings(f"--{option}: {error}") from None


# ── table of options ───────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True)
class Option:
    """One option.

    Attributes:
        name: the name without leading dashes, which is also the key in a TOML file.
        read: converts the given value; raises ValueError with the reason.
        help: one line for ``--help``.
        kinds: services that have it.
        default: value if it is not given.
        repeats: may be given several times; an array in TOML.
        flag: has no argument; a boolean in TOML.
        attribute: name in ``Settings``.
    """

    name: str
    read: Callable[[Any], Any]
    help: str
    kinds: tuple[Kind, ...] = ("controller", "group", "node", "host")
    default: Any = _REQUIRED
    repeats: bool = False
    flag: bool = False
    attribute: str = ""

    def __post_init__(self) -> None:
        if not self.attribute:
            object.__setattr__(self, "attribute", self.name.replace("-", "_"))


def options_of(kind: Kind) -> tuple[Option, ...]:
    """Return the options of a service."""
    return tuple(option for option in _OPTIONS if kind in option.kinds)


_WITH_PEERS: Final[tuple[Kind, ...]] = ("controller", "group")
_WITH_GROUP: Final[tuple[Kind, ...]] = ("group", "node", "host")
_WITH_REPLICAS: Final[tuple[Kind, ...]] = ("controller", "group", "node")
_HOST: Final[tuple[Kind, ...]] = ("host",)
_WITH_CONTROLLER: Final[tuple[Kind, ...]] = ("controller", "node")

_OPTIONS: Final = (
    Option("data", read_directory, "Data directory, created if missing. Servers cannot share one."),
    Option(
        "address",
        read_address,
        "IP address or DNS name at which other hosts and clients reach this machine (default: the stored value, or "
        "127.0.0.1).",
        _HOST,
        None,
    ),
    Option(
        "port",
        number(1, 65000),
        f"The host's port; its servers use the ports after it (default: the stored value, or {HOST_PORT_DEFAULT}).",
        _HOST,
        None,
    ),
    Option(
        "join",
        read_text,
        "Join token from `twisted-kv host token`. Ignored if the host has already joined that cluster. Prefer the "
        "variable TWISTED_KV_JOIN, which other users cannot read while the host starts.",
        _HOST,
        None,
        attribute="join_token",
    ),
    Option(
        "join-file",
        read_directory,
        "Read the join token from this file. The host waits for the file.",
        _HOST,
        None,
    ),
    Option(
        "zone",
        read_space,
        "Failure domain, such as a rack or data center (default: the stored value, or none).",
        _HOST,
        None,
    ),
    Option(
        "servers",
        number(0, PLACES_MAX),
        "Number of replica slots, one per group member; 0 allows only a controller (default: the stored value, or "
        "max(1, cores - 1)).",
        _HOST,
        None,
    ),
    Option(
        "contact",
        read_contact,
        "ADDRESS[:PORT] of a host with a controller. Needed only if every host's address changes, or to convert "
        "a manually managed cluster.",
        _HOST,
        None,
    ),
    Option(
        "certificate-names",
        read_names,
        "Additional comma-separated names or addresses for the --web, --etcd and --redis certificate. At most 300 "
        "characters, including --address.",
        _HOST,
        (),
    ),
    Option("listen", read_server_endpoint, "Endpoint to listen on, such as tcp:PORT:interface=ADDRESS.", _WITH_PEERS),
    Option("listen", read_server_endpoint, f"Endpoint to listen on (default {NODE_LISTEN}).", ("node",), NODE_LISTEN),
    Option("node", number(1), "This replica's number among its peers, starting at 1.", _WITH_PEERS),
    Option(
        "peer",
        read_peers,
        "Endpoint of member N, as N=tcp:HOST:PORT. Repeat for each member, including this one.",
        _WITH_PEERS,
        {},
        repeats=True,
        attribute="peers",
    ),
    Option(
        "join",
        read_flag,
        "Wait to be added with `twisted-kv member add`, and never create a group. Makes --peer optional.",
        _WITH_PEERS,
        False,
        flag=True,
        attribute="joins",
    ),
    Option(
        "spare",
        read_flag,
        "Like --join, but remain a non-voting replica until a voter has been unresponsive for --replace-after.",
        _WITH_PEERS,
        False,
        flag=True,
        attribute="is_spare",
    ),
    Option(
        "replace-after",
        read_seconds,
        f"Seconds before a spare replaces an unresponsive voter; -1 means never (default {REPLACE_SECONDS_DEFAULT}). "
        "The leader's value applies, and a new leader restarts the timer.",
        _WITH_PEERS,
        REPLACE_SECONDS_DEFAULT,
        attribute="replace_seconds",
    ),
    Option("gid", number(1), "Group number, starting at 1.", ("group",)),
    Option(
        "controller",
        read_controllers,
        "Controller endpoint, such as tcp:HOST:PORT. Repeat for each controller.",
        ("group",),
        repeats=True,
        attribute="controllers",
    ),
    Option(
        "advertise",
        read_client_endpoint,
        "Endpoint that clients connect to (default: derived from --listen).",
        ("node",),
        None,
    ),
    Option(
        "backup-to",
        read_text,
        "Destination for continuous backups: an existing directory, or a URL such as s3://BUCKET/kv (default: none).",
        ("node",),
        None,
    ),
    Option(
        "backup-every",
        number(BACKUP_SECONDS_MIN, BACKUP_SECONDS_MAX),
        f"Seconds between full backups (default {BACKUP_SECONDS_DEFAULT}).",
        ("node",),
        None,
    ),
    Option(
        "backup-keep",
        number(1, BACKUPS_KEPT_MAX),
        f"Number of full backups to keep (default {BACKUPS_KEPT_DEFAULT}).",
        ("node",),
        None,
    ),
    Option(
        "shards",
        number(1, SHARDS_MAX),
        f"Number of shards, fixed when the cluster is created (default {SHARDS_DEFAULT}).",
        _WITH_CONTROLLER,
        None,
    ),
    Option(
        "value-bytes-max",
        number(1, VALUE_BYTES_CEILING),
        f"Maximum value size in bytes, fixed when the cluster is created (default {VALUE_BYTES_DEFAULT // MIB} MiB, "
        f"at most {VALUE_BYTES_CEILING // MIB} MiB).",
        _WITH_CONTROLLER,
        None,
    ),
    Option(
        "memory-max",
        read_memory,
        "Memory limit, such as 4G. A group rejects new data before it reaches the limit. A host divides the limit "
        "among its servers (default: the machine's memory, or the container or service limit if lower).",
        default=None,
    ),
    Option(
        "log-bytes-max",
        read_log_bytes,
        "Checkpoint and truncate the log when it exceeds this size; -1 means never (default "
        f"{LOG_BYTES_MAX_DEFAULT // MIB} MiB, or 1/32 of the memory limit if less).",
        default=LOG_BYTES_MAX_DEFAULT,
    ),
    Option(
        "compare-seconds",
        read_seconds,
        "Interval between consistency checks, which stop a member whose data differs from the majority; -1 means "
        f"never (default {COMPARE_SECONDS_DEFAULT}).",
        ("group", "host"),
        COMPARE_SECONDS_DEFAULT,
    ),
    Option(
        "history-seconds",
        number(0),
        f"Seconds of history to keep for watches and etcd's older revisions (default {HISTORY_SECONDS_DEFAULT}).",
        _WITH_GROUP,
        HISTORY_SECONDS_DEFAULT,
    ),
    Option(
        "history-bytes",
        number(0),
        "Maximum bytes of history for watches and etcd's older revisions "
        f"(default {HISTORY_BYTES_DEFAULT // MIB} MiB, or 1/16 of the memory limit if less). "
        "Excludes up to 8 MiB of recent changes.",
        _WITH_GROUP,
        HISTORY_BYTES_DEFAULT,
    ),
    Option(
        "connections-max",
        number(1),
        "Maximum connections to each of --listen, --etcd and --redis "
        f"(default: {CONNECTIONS_DEFAULT_MIN} to {CONNECTIONS_DEFAULT_MAX:,}, depending on the open file limit).",
        default=None,
    ),
    Option(
        "round-trip-ms",
        number(1, 10_000),
        f"Maximum round-trip time between peers, plus one disk sync (default {ROUND_TRIP_MS_DEFAULT}). Use the same "
        "value on all peers. The election timeout is 4 to 8 times this value.",
        (*_WITH_PEERS, "host"),
        ROUND_TRIP_MS_DEFAULT,
    ),
    Option(
        "consensus",
        one_of("raft", "paxos"),
        "Consensus algorithm: raft (default) or paxos. Must match on all peers; fixed when the directory is created.",
        _WITH_REPLICAS,
        "raft",
    ),
    Option(
        "tls-ca",
        read_file,
        "CA certificate to trust (PEM). Enables TLS and authentication.",
        _WITH_REPLICAS,
        None,
    ),
    Option(
        "tls-cert",
        read_file,
        "This server's certificate, with any intermediates up to --tls-ca (PEM).",
        _WITH_REPLICAS,
        None,
    ),
    Option(
        "tls-key",
        read_file,
        "Private key for --tls-cert (PEM), readable only by its owner.",
        _WITH_REPLICAS,
        None,
    ),
    Option(
        "requests-per-second",
        number(1),
        "Rate limit on this server for each user or administrator; requires TLS (default: none).",
        default=None,
    ),
    Option(
        "insecure",
        read_flag,
        "Allow listening on non-loopback addresses without encryption or authentication.",
        default=False,
        flag=True,
    ),
    Option(
        "web",
        read_server_endpoint,
        "HTTP endpoint for metrics, health checks and the console (default: none).",
        default=None,
    ),
    Option(
        "etcd",
        read_server_endpoint,
        "Endpoint of the etcd listener, for gRPC and JSON (default: none).",
        default=None,
    ),
    Option(
        "etcd-space",
        read_space,
        f"Name of the keyspace that etcd clients use; all its keys are in one shard (default {ETCD_SPACE!r}).",
        default=ETCD_SPACE,
    ),
    Option("redis", read_server_endpoint, "Endpoint of the Redis listener (default: none).", default=None),
    Option("log-format", one_of("text", "json"), "text (default), or json for one object per line.", default="text"),
)
