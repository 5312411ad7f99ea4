"""Help section "Data", second part: commands that copy all keys from and to files."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from math import inf
from pathlib import Path
from random import Random
from typing import IO, Any, BinaryIO, Final

import click
import msgspec
from twisted.internet.defer import CancelledError

from twisted_kv.cli import command_runner, render
from twisted_kv.cli.backup_locations import (
    PARTLY_RESTORED,
    TargetParameter,
    TimeParameter,
    app_option,
    cluster_option,
    is_backup,
    open_backup,
    open_state,
    with_directories,
)
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_runner import (
    ExitStatus,
    ask_for,
    call_interruptibly,
    exiting_when_interrupted,
    interruptible_file,
    write_error,
)
from twisted_kv.cli.commands.coordination import Duration
from twisted_kv.cli.commands.data import DATA
from twisted_kv.cli.options import ConnectionOptions, FileParameter, PathParameter, pass_connection_options
from twisted_kv.cli.stdio import make_output_private
from twisted_kv.client.calls.transactions import queue_prefix
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.errors import CommandRefused, GroupFull, NotAuthorized
from twisted_kv.operations.admin import import_export
from twisted_kv.operations.admin.atomic_file import write_atomically
from twisted_kv.operations.admin.backup import Backup, read_users
from twisted_kv.operations.admin.backup_directory import Archive, ArchiveWriter, Manifest
from twisted_kv.operations.admin.backup_folders import is_scheduled
from twisted_kv.operations.admin.backup_targets import MANIFEST, parse_target
from twisted_kv.operations.admin.cluster_time import Age, ClusterTime, read_cluster_time, time_text
from twisted_kv.operations.admin.directory_keys import read_keys
from twisted_kv.operations.admin.import_export import leased_text
from twisted_kv.operations.admin.import_formats import read_lines
from twisted_kv.operations.admin.key_pages import encode_page
from twisted_kv.operations.admin.passwords import wait_for_servers
from twisted_kv.operations.admin.quota_changes import restore_quotas
from twisted_kv.operations.admin.recover import last_written
from twisted_kv.operations.admin.redis_copy import RedisCopy
from twisted_kv.operations.admin.restore import (
    RestoreCounts,
    RestoredUsers,
    RestoreMode,
    announce_revision,
    differing_users,
    following_revision,
    raise_revisions,
    record_restore,
    restore,
    restore_users,
    wait_for_a_group,
)
from twisted_kv.operations.admin.restore_comparison import KeySelection, check_restore
from twisted_kv.operations.admin.restore_marks import delete_marks, find_marks, put_marks
from twisted_kv.operations.archive.times import ParsedTime
from twisted_kv.operations.cluster_status.number_ranges import counted, format_ranges
from twisted_kv.settings.process_list import hide_argument
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.keys.job_partitions import other_partitions_prefix
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.users import User
from twisted_kv.storage.path_checks import exists, is_file

_UNORDERED_JOBS: Final = "this backup lacks the order of the waiting jobs, which versions before 0.3 do not provide"


class _Problems(list[str]):
    """Collects descriptions of the work that a command could not do."""

    def report(self, problem: str) -> None:
        """Write a problem to standard error, and keep it."""
        self.append(problem)
        write_error(problem)

    @property
    def status(self) -> int:
        """The exit status of the command."""
        return ExitStatus.NO if self else ExitStatus.DONE


@contextmanager
def _explaining_interrupt(advice: str) -> Iterator[None]:
    try:
        yield
    except CancelledError:
        write_error(f"interrupted: some keys may be written, and others not; {advice}")
        raise


_age_option: Final = click.option(
    "--age",
    type=Duration(allows_zero=True),
    help="The time since the data was saved, such as 3h, to subtract from each time to live. By default, the "
    "cluster's clocks determine it. 0 restarts all timers.",
)


async def _read_time(clients: CommandClients, timeout: float) -> ClusterTime:
    groups = (await clients.clerk.configuration(timeout=timeout)).groups
    endpoints = [endpoint for each in groups.values() for endpoint in each]
    return await read_cluster_time(clients.network, clients.reactor, endpoints, time.time)


def _warn_of_clocks(now: ClusterTime) -> None:
    if now.now() is None:
        write_error(f"warning: {now.describe()}, so expiring keys can be restored or loaded only with --age")


@DATA.command("load")
@click.argument("file", type=FileParameter("rb"))
@click.option(
    "--escapes/--no-escapes",
    default=None,
    help="Whether CSV or TSV input has backslash escapes, as written by mysql, psql's \\copy and jq's @tsv. By "
    "default, none are decoded, and rows that seem to have them cause a warning.",
)
@_age_option
@pass_connection_options
def load_command(options: ConnectionOptions, file: BinaryIO, escapes: bool | None, age: float | None) -> int:
    """Load keys from a JSON Lines, CSV or TSV file.

    Each line is {"key": ..., "value": ...}. Use "value_base64" for bytes, and "ttl" for the seconds until expiry. CSV
    and TSV files need a header with the same names; formatted tables are rejected. etcd and Consul exports also work.
    Leased keys, such as locks, are skipped. Use - as FILE for standard input. If the file is detectably incomplete,
    loads the keys it has and exits with 1.

    In a dump, "ttl" counts from the Unix time "ttl_from". Keys that have expired since then are skipped.

    CSV column names can be in any order and case. Unknown columns are rejected, except the unnamed row numbers from
    pandas and R. The header determines the delimiter: comma, semicolon, tab or |. If the header has spaces around its
    names, unquoted spaces are stripped from all cells. Empty rows, and up to 20 lines above the header, are skipped. In
    concatenated files, each header applies to the rows below it. For duplicate keys, the last value wins.

    \b
    twisted-kv load backup.jsonl
    twisted-kv load settings.csv
    etcdctl get --prefix "" -w json | twisted-kv load -
    consul kv export | twisted-kv load -
    """

    problems = _Problems()

    async def work(clients: CommandClients) -> int:
        with _explaining_interrupt("load all again"), render.progress_bar("loading keys", None) as update:
            lines, on_progress = read_lines(interruptible_file(file)), lambda done: update(done, _share_read(file))
            timeout = options.timeout_seconds
            known = partial(_read_time, clients, timeout) if age is None else age
            found = await import_export.load(
                clients.clerk, lines, timeout, on_progress, problems.report, write_error, escapes, known
            )
        if not any(found) and not problems:
            write_error("the input has no keys; if it comes from another program, that one may have failed")
        if options.as_json:
            render.write_json({"loaded": found.copied, "leased": found.leased, "expired": found.expired})
        else:
            render.write_line(f"{found.copied} keys loaded")
            if found.leased:
                render.write_line(import_export.leased_text(found.leased))
            if found.expired:
                render.write_line(f"{found.expired} keys were left out, because they have expired since the dump")
        return problems.status

    return run_with_clients(options, work)


def _share_read(file: BinaryIO) -> float:
    """Return the fraction of a file that has been read, or 0 for a pipe."""
    with suppress(OSError, ZeroDivisionError):
        return min(1.0, file.tell() / os.fstat(file.fileno()).st_size)
    return 0.0


@DATA.command("dump")
@click.argument("file", type=PathParameter(dir_okay=False), default="-")
@click.option(
    "--from",
    "directory",
    type=TargetParameter(exists=True, file_okay=False),
    metavar="DIR",
    help="Read a backup, a folder of backups, or a stopped group member's directory instead of the cluster.",
)
@click.option("--at", type=TimeParameter(), help="With --from, read the keys as of this time, as for 'restore'.")
@cluster_option
@click.option("--prefix", default="", help="Dump only keys with this prefix.")
@pass_connection_options
def dump_command(
    options: ConnectionOptions, file: str, directory: str | None, at: ParsedTime | None, cluster: str, prefix: str
) -> int:
    """Export all keys and values as JSON Lines, for 'load'.

    Shards are read one at a time, so the result is not a point-in-time snapshot, although each Redis collection is read
    atomically. Leased keys, such as locks, are skipped, because their owners recreate them. Exits with 1 if anything
    else was skipped. An existing FILE is replaced only when the new one is complete. Other users of the
    machine cannot read it.

    \b
    twisted-kv dump backup.jsonl
    twisted-kv dump --prefix shop/ shop.jsonl
    twisted-kv dump --from /var/lib/kv/group-100-3 left-over.jsonl
    twisted-kv dump --from s3://backups/kv --at "10m ago" --prefix shop/
    """
    if directory is None and (at or cluster):
        raise click.UsageError("--at and --cluster need --from, with the location of the backups")
    if directory is not None and (at or cluster or is_backup(directory)):
        with open_state(directory, at, cluster) as archive:
            return _dump_backup(archive, file, prefix)
    problems = _Problems()

    async def read_directory(_: Any) -> int:
        with exiting_when_interrupted(), _open_output(file, problems) as opened:
            leased, has_ttl, stopped_at = 0, False, last_written(str(directory))
            for page in read_keys(str(directory), problems.report, prefix):
                opened.write(encode_page(page, stopped_at).decode())
                leased, has_ttl = leased + len(page.leased), has_ttl or bool(page.ttls)
        if has_ttl:
            write_error(f"timers count from {time_text(stopped_at)}, when the files were last written; see load --age")
        if leased:
            write_error(import_export.leased_text(leased))
        return problems.status

    async def work(clients: CommandClients) -> int:
        configuration = await clients.clerk.configuration(timeout=options.timeout_seconds)
        _warn_of_clocks(now := await _read_time(clients, options.timeout_seconds))
        with (
            _open_output(file, problems) as opened,
            render.progress_bar("dumping keys", None) as on_progress,
        ):
            found = await import_export.dump(
                clients.clerk,
                configuration,
                opened.write,
                options.timeout_seconds,
                on_progress,
                problems.report,
                prefix,
                now.now,
            )
        if found.leased:
            write_error(import_export.leased_text(found.leased))
        return problems.status

    return run_with_clients(options, work) if directory is None else command_runner.run(read_directory)


def _dump_backup(archive: Archive, file: str, prefix: str) -> int:
    """Export the keys of a backup. They include those that have expired since, which ``load`` skips."""
    _verify(archive)
    leased = 0 if prefix else archive.manifest.leased
    with _open_output(file, _Problems()) as opened:
        for _, page in KeySelection([prefix]).read_pages(archive, lambda: 0.0):
            opened.write(encode_page(page, archive.manifest.ttl_from).decode())
            leased += len(page.leased)
    if leased:
        write_error(leased_text(leased))
    return ExitStatus.DONE


def _verify(archive: Archive) -> None:
    with render.progress_bar("verifying keys", archive.manifest.keys) as on_progress:
        for done in accumulate(archive.verify()):
            on_progress(done)


@DATA.command("copy-redis")
@click.argument("source")
@click.argument("target")
@click.option("--overwrite", is_flag=True, help="Replace the keys that TARGET already has.")
@pass_connection_options
def copy_redis_command(options: ConnectionOptions, source: str, target: str, overwrite: bool) -> int:
    """Copy keys of all types from a running Redis server, with their expiry times.

    SOURCE is the Redis URL, and TARGET is the URL of a server's --redis listener. If SOURCE names no database, all
    databases are copied; if it is a Redis Cluster node, all nodes are copied. If TARGET already has any of the keys,
    nothing is copied without --overwrite. Stop all writers first, because later changes are not copied. If a key cannot
    be copied, copies the rest and exits with 1.

    Pass passwords in the variables TWISTED_KV_SOURCE_PASSWORD and TWISTED_KV_TARGET_PASSWORD.

    \b
    twisted-kv copy-redis redis://old:6379 redis://127.0.0.1:6379
    twisted-kv copy-redis redis://old:6379/2 rediss://site@new:6379/0
    """
    for url in (source, target):
        if "@" in url or "password=" in url:
            hide_argument(url)
    passwords = {side: os.environ.get(f"TWISTED_KV_{side}_PASSWORD") for side in ("SOURCE", "TARGET")}
    with (
        exiting_when_interrupted(),
        closing(RedisCopy(source, target, passwords)) as copy,
        render.progress_bar("copying keys", copy.total) as on_progress,
    ):
        result = copy.run(on_progress, overwrite)
    for problem in result.problems:
        write_error(problem)
    if options.as_json:
        render.write_json({"copied": result.copied, "problems": result.problems})
    else:
        render.write_line(f"{result.copied} keys copied")
    return ExitStatus.NO if result.problems else ExitStatus.DONE


@contextmanager
def _open_output(file: str, problems: _Problems) -> Iterator[IO[str]]:
    """Yield a file that is replaced atomically, or standard output for ``-``."""
    if file == "-":
        make_output_private()
    with click.open_file(file, "w", encoding="utf-8") if file == "-" else write_atomically(file, True) as opened:
        yield opened
        opened.flush()
        if problems and file != "-" and is_file(Path(file)):
            raise CommandRefused(f"{file} was not replaced, because the dump is incomplete: name a new file")


@DATA.command("backup")
@click.argument("target", metavar="DIR", type=TargetParameter(file_okay=False))
@pass_connection_options
def backup_command(options: ConnectionOptions, target: str) -> int:
    """Back up the running cluster's keys, users and quotas to DIR.

    DIR is a new or empty directory, or an object storage URL. Each shard is a point-in-time snapshot that includes
    every write acknowledged before the backup began. Leased keys, such as locks, are skipped, because their owners
    recreate them. An interrupted backup has no manifest and cannot be restored. Keep backups private: they contain all
    password hashes.

    \b
    twisted-kv backup backups/monday
    twisted-kv backup s3://backups/kv/monday
    """
    place = parse_target(target)

    async def work(clients: CommandClients) -> int:
        _warn_of_clocks(now := await _read_time(clients, options.timeout_seconds))
        with place.writing(call_interruptibly) as directory, render.progress_bar("saving keys", None) as on_progress:
            archive = ArchiveWriter(directory)
            taking = Backup(
                clients.network,
                clients.reactor,
                Random(),
                clients.endpoints,
                archive,
                options.timeout_seconds,
                on_progress,
                is_scheduled(place),
                now.now,
            )
            manifest = await taking.take(lambda: time_text(now.now() or time.time()))
        write_manifest(manifest, options.as_json)
        if taking.unfinished_restore:
            write_error(f"{PARTLY_RESTORED}; {taking.unfinished_restore}")
        return ExitStatus.DONE

    return run_with_clients(options, work)


def write_manifest(manifest: Manifest, as_json: bool) -> None:
    """Write a summary of the backup."""
    if as_json:
        render.write_json(msgspec.to_builtins(manifest))
        return
    with_keys = sum(1 for facts in manifest.shards if facts.keys)
    groups = sorted({facts.gid for facts in manifest.shards})
    render.write_line(
        f"{manifest.keys} keys, {manifest.bytes} bytes in {with_keys} of {len(manifest.shards)} shards "
        f"of groups {format_ranges(groups) or 'none'}"
    )
    if manifest.leased:
        render.write_line(leased_text(manifest.leased))
    render.write_line(f"cluster {manifest.cluster}, configuration {manifest.configuration['num']}")
    render.write_line(f"content {manifest.content}")


@DATA.command("verify-backup")
@click.argument("target", metavar="DIR")
@pass_connection_options
def verify_backup_command(options: ConnectionOptions, target: str) -> int:
    """Check that the backup in DIR is complete and undamaged.

    Reads every file, and does not need a cluster. If DIR contains scheduled backups, lists them all and checks the
    latest. Exits with 1 if the backup cannot be restored.

    \b
    twisted-kv verify-backup backups/monday
    twisted-kv verify-backup s3://backups/kv
    """
    with open_backup(target, None) as archive:
        _verify(archive)
        users = counted(len(archive.read_users()), "user")
    write_manifest(archive.manifest, options.as_json)
    if not options.as_json:
        render.write_line(f"the backup of {archive.manifest.begun} is complete and undamaged; it has {users}")
        render.write_line(f"it ended at {archive.manifest.ended}")
    return ExitStatus.DONE


@DATA.command("restore")
@click.argument("target", metavar="DIR", type=TargetParameter(exists=True, file_okay=False))
@click.option(
    "--at",
    type=TimeParameter(),
    help="Restore the state at a time, such as '2027-01-02 09:14:07', '10m ago' or latest. Without Z or an offset, the "
    "time is local.",
)
@cluster_option
@click.option(
    "--directory",
    "directories",
    multiple=True,
    type=PathParameter(exists=True, file_okay=False),
    help="The data of a stopped host or group member of the backup's cluster. Each shard is restored from its newest "
    "complete copy (repeatable).",
)
@click.option("--merge", is_flag=True, help="Write only missing keys; allow other keys in the cluster.")
@click.option("--overwrite", is_flag=True, help="Like --merge, but also overwrite keys that differ.")
@click.option("--replace", is_flag=True, help="Match the backup exactly, deleting keys that are not in it.")
@click.option("--prefix", "prefixes", multiple=True, help="Restore only keys with this prefix (repeatable).")
@click.option("--queue", "queues", multiple=True, metavar="NAME", help="Restore only this queue (repeatable).")
@app_option
@click.option("--users", is_flag=True, help="Also create missing users. If keys are overwritten, so are users.")
@click.option("--quotas", is_flag=True, help="Likewise for quotas, after the keys. Their caches then start to evict.")
@click.option("--check", is_flag=True, help="Write nothing; exit with 1 unless the cluster has the backup's data.")
@click.option("--yes", is_flag=True, help="Do not prompt before --replace.")
@_age_option
@pass_connection_options
def restore_command(
    options: ConnectionOptions,
    target: str,
    at: ParsedTime | None,
    cluster: str,
    directories: tuple[str, ...],
    prefixes: tuple[str, ...],
    queues: tuple[str, ...],
    apps: dict[str, str],
    users: bool,
    quotas: bool,
    check: bool,
    yes: bool,
    age: float | None,
    **modes: bool,
) -> int:
    """Restore the backup in DIR into the running cluster.

    DIR can also be an object storage URL. If it contains scheduled backups, the latest full backup is used, unless
    --at selects a time. The cluster's groups and shard count may differ from the backup's. If the cluster contains
    other keys, pass --merge, --overwrite or --replace. Only --replace deletes keys, and it prompts first; with --check,
    it only reports them.

    Times to live and job delays count from the backup, so keys that have expired since are not restored.

    All files are verified before the first write. If interrupted, run the same command again. Revisions, and therefore
    lock tokens, continue above those of the original cluster. Its running clients keep working if the addresses are the
    same.

    \b
    twisted-kv restore --users backups/monday
    twisted-kv restore --users --check backups/monday
    twisted-kv restore --replace --prefix shop/ --queue orders backups/monday
    twisted-kv restore --users --at latest s3://backups/kv
    twisted-kv restore --users --at latest --directory /var/lib/kv.old s3://backups/kv
    twisted-kv restore --replace --app shop --at "2027-01-02 09:14:00" s3://backups/kv
    """
    chosen: list[Any] = [name for name, is_given in modes.items() if is_given]
    if len(chosen) > 1:
        raise click.UsageError(f"{' and '.join(f'--{name}' for name in chosen)} exclude each other")
    if modes["replace"] and "" in prefixes:
        raise click.UsageError("--prefix is empty: leave it out to replace all keys")
    if directories and at is not None and at.time != inf:
        raise click.UsageError("a directory has only its latest state: leave out --directory, or use --at latest")
    names = {prefix: f"the app {quote(app)}" for prefix, app in apps.items()}
    names |= {queue_prefix("queue", name): f"the queue {quote(name)}" for name in queues}
    names |= {prefix: f"the prefix {quote(prefix)}" for prefix in prefixes}
    with open_state(target, at, cluster) as saved, with_directories(saved, directories) as archive:
        saved_users = archive.read_users() if users else None
        if saved_users == []:
            write_error("this backup has no users: its cluster had none, or a version before 0.3 has taken it")
        mode: RestoreMode = chosen[0] if chosen else "empty"
        saved_quotas = archive.read_quotas() if quotas else None
        request = _Restore(
            archive, mode, names, prefixes, queues, saved_users, saved_quotas, yes, age, options, bool(directories)
        )
        return run_with_clients(options, request.check if check else request.write)


@dataclass
class _Restore:
    """A user's request to restore or check a backup.

    Attributes:
        names: the name used in messages for each prefix, including those of queues and apps.
        prefixes, queues: the values of ``--prefix`` and ``--queue``.
        users, quotas: the users and the quotas to restore, or None if they were not requested.
        age: the value of ``--age``.
    """

    archive: Archive
    mode: RestoreMode
    names: dict[str, str]
    prefixes: tuple[str, ...]
    queues: tuple[str, ...]
    users: list[User] | None
    quotas: list[Quota] | None
    is_confirmed: bool
    age: float | None
    options: ConnectionOptions
    has_directories: bool = False
    _problems: _Problems = field(default_factory=_Problems)

    def __post_init__(self) -> None:
        self._manifest, self._timeout = self.archive.manifest, self.options.timeout_seconds
        self._selection = KeySelection([*self.names, *map(other_partitions_prefix, self.queues)])
        self._total = self._manifest.keys if self._selection.is_all else None
        self._scope = "" if self._selection.is_all else f" with {' or '.join(dict.fromkeys(self.names.values()))}"
        sources = " and the directories, which have" if self.has_directories else ", which has"
        self._origin = f"the backup of {self._manifest.begun}{sources} {self._manifest.keys} keys"
        self._marks: dict[str, str | bytes] = {}

    async def write(self, clients: CommandClients) -> int:
        """Restore the backup."""
        clerk, reactor, manifest, timeout = clients.clerk, clients.reactor, self._manifest, self._timeout
        admin, is_all = _admin_of(clients), self._selection.is_all
        configuration = await wait_for_a_group(clerk, reactor, timeout)
        now = await _read_time(clients, timeout)
        with _explaining_interrupt("run the same command again to continue"), ExitStack() as stack:
            bars: list[Callable[[int], None]] = []  # created after the prompt, which a bar would hide
            checking = stack.enter_context(ExitStack())
            on_checked = checking.enter_context(render.progress_bar("verifying keys", self._total))

            def confirm(plan: RestoreCounts) -> None:
                checking.close()
                self._confirm(plan)

            async def begin() -> None:
                await self._begin(clients, configuration, now)
                bars.append(stack.enter_context(render.progress_bar("restoring keys", self._total)))

            steps = (lambda count: bars[0](count), begin, call_interruptibly, self._problems.report)
            age = self._age(clients, now)
            done = await restore(
                clerk,
                configuration,
                self.archive,
                self.mode,
                timeout,
                *steps,
                self._selection,
                confirm,
                age,
                on_checked,
            )
            replaces = self.mode in ("overwrite", "replace")
            users = None
            if self.users is not None:
                users = await restore_users(admin, self.users, replaces, timeout, self.archive.read_rates())
            quotas = None if self.quotas is None else await restore_quotas(admin, self.quotas, replaces, timeout)
            for other in await delete_marks(clerk, self._marks, self._selection.prefixes, timeout):
                write_error(f"warning: {other}")
        if manifest.cluster not in ("", clerk.cluster) and is_all:
            await record_restore(admin, manifest.cluster, timeout, write_error)
        if users and users.written and not await wait_for_servers(admin, clients.network, reactor, timeout):
            write_error("warning: some servers may not know the restored users yet: check twisted-kv status")
        done.leased += manifest.leased if is_all else 0
        if self.options.as_json:
            facts = {"from": manifest.cluster, "content": manifest.content, "users": users and users._asdict()}
            restored = {} if quotas is None else {"quotas": quotas}
            render.write_json({**vars(done), **facts, **restored, **self._facts()})
        else:
            self._write_summary(done, users, quotas)
        return self._problems.status

    def _age(self, clients: CommandClients, now: ClusterTime) -> Age:
        if self.age is None:
            return partial(now.seconds_since, self._manifest.ttl_from)
        origin = clients.reactor.seconds() - self.age
        return lambda: clients.reactor.seconds() - origin

    def _confirm(self, plan: RestoreCounts) -> None:
        self._report_unused_prefixes()
        if self._manifest.format == 1:
            write_error("this backup has format 1, without times to live: none of its keys expires")
        if self._selection.has_jobs and not self._manifest.has_order_of_jobs:
            write_error(_UNORDERED_JOBS)
        if self.mode != "replace":
            return
        write_error(
            f"to make {f'the keys{self._scope}' if self._scope else 'ALL keys'} equal to {self._origin}, this deletes "
            f"{plan.deleted} keys ({plan.of_queues} of queues), replaces {plan.replaced}, and writes "
            f"{plan.needed - plan.replaced} more{f'; {plan.expired} have expired since' if plan.expired else ''}"
        )
        if not (self.is_confirmed or ask_for("replace", "to go on")):
            raise CommandRefused("nothing was changed; --yes skips this prompt")

    async def _begin(self, clients: CommandClients, configuration: Configuration, now: ClusterTime) -> None:
        clerk, manifest, timeout = clients.clerk, self._manifest, self._timeout
        if not exists(self.archive.directory / MANIFEST):
            raise CommandRefused(f"{self.archive.directory} was deleted meanwhile; nothing was written")
        # Raising the revisions discards every watch's history, which would disturb other applications. A partial
        # restore into the original cluster therefore skips it.
        is_repair = not self._selection.is_all and manifest.cluster == clerk.cluster
        if not is_repair and (revision := following_revision(manifest, now.latest())):
            await announce_revision(clients.admin, revision, timeout)
            await raise_revisions(clerk, clients.reactor, clients.network, revision, timeout)
        try:
            await put_marks(clerk, configuration, self._selection.prefixes, timeout)
            self._marks = await find_marks(clerk, timeout)
        except (NotAuthorized, GroupFull) as error:
            text = f"this restore cannot keep regular backups from being taken before it has ended: {error.text}"
            if self.mode == "replace":
                raise CommandRefused(f"{text}; nothing was changed") from None
            write_error(f"warning: {text}")

    def _write_summary(self, done: RestoreCounts, users: RestoredUsers | None, quotas: list[str] | None) -> None:
        render.write_line(
            f"{done.keys} keys{self._scope} in the backup: {done.written} written ({done.replaced} replaced another "
            f"value or time to live), {done.same} were there, {done.kept} were different and were left"
        )
        if self.mode == "replace":
            render.write_line(f"{done.deleted} other keys{self._scope} were deleted")
        else:
            render.write_line(f"{done.others} other keys{self._scope} are there, untouched")
            if done.of_queues:
                render.write_line(
                    f"{done.of_queues} of them are later jobs and ids of queues, and a job is not added while its id "
                    "is known: to delete them, use --replace, or queue clear before the restore"
                )
        if done.expired:
            render.write_line(f"{done.expired} keys were left out, because they have expired since the backup")
        if done.leased:
            render.write_line(leased_text(done.leased))
        if users is not None:
            render.write_line(f"{len(users.written)} users written; {len(users.kept)} were there and were left")
        elif "users" in self._manifest.configuration and self._selection.is_all:
            render.write_line("the users of the backup were not restored: add --users for that")
        if quotas is not None:
            render.write_line(f"{counted(len(quotas), 'quota')} written")
        elif "quotas" in self._manifest.configuration and self._selection.is_all:
            render.write_line("the quotas of the backup were not restored: add --quotas for that")
        render.write_line(f"restored from {self._origin}")

    def _facts(self) -> dict[str, Any]:
        return {"begun": self._manifest.begun, "backup_keys": self._manifest.keys}

    def _report_unused_prefixes(self) -> None:
        """Report the requested prefixes that have no keys in the backup.

        This is not an error for a queue, or if ``--replace`` deletes keys.
        """
        selection = self._selection
        queues = {queue_prefix("queue", name) for name in self.queues}.difference(self.prefixes)
        for name in dict.fromkeys(self.names.values()):
            own = {prefix for prefix in self.names if prefix and self.names[prefix] == name}
            if own and not own & selection.in_backup:
                is_meant = own <= queues or (self.mode == "replace" and own & selection.in_cluster)
                report = write_error if is_meant else self._problems.report
                report(f"this backup has no key with {name}; an older one may have")

    async def check(self, clients: CommandClients) -> int:
        """Compare the backup with the cluster."""
        clerk, timeout, finds_added = clients.clerk, self._timeout, self.mode == "replace"
        with render.progress_bar("comparing keys", self._total) as on_progress:
            age = self._age(clients, await _read_time(clients, timeout))
            found = await check_restore(clerk, self.archive, self._selection, age, timeout, on_progress, finds_added)
        self._report_unused_prefixes()
        wrong_users = []
        if self.users:
            version = (await _admin_of(clients).users(timeout=timeout)).version
            group = (await wait_for_a_group(clerk, clients.reactor, timeout)).members[0]
            present = await read_users(clients.network, clients.reactor, group, version, timeout)
            wrong_users = differing_users(self.users, present, self.archive.read_rates())
        present_quotas = (await _admin_of(clients).users(timeout=timeout)).quotas if self.quotas else ()
        wrong_quotas = [quota.name for quota in self.quotas or () if quota not in present_quotas]
        if self.options.as_json:
            facts = self._facts() | ({} if self.quotas is None else {"different_quotas": wrong_quotas})
            render.write_json({**vars(found), "different_users": wrong_users, **facts})
        else:
            render.write_line(
                f"{found.keys} keys in the backup: the cluster has {found.same} with the same value and "
                f"{found.different} with another one, another time to live or another place in their queue; "
                f"{found.missing} are missing, and {found.expired} have expired"
            )
            if finds_added:
                render.write_line(f"{found.added} keys in the cluster are not in the backup")
            if found.examples:
                render.write_line(f"keys that differ include {', '.join(map(quote, found.examples))}")
            if self.users:
                differing = ", ".join(wrong_users) or "none"
                render.write_line(f"{len(self.users)} users in the backup; missing or different: {differing}")
            if self.quotas:
                differing = ", ".join(wrong_quotas) or "none"
                render.write_line(
                    f"{counted(len(self.quotas), 'quota')} in the backup; missing or different: {differing}"
                )
            render.write_line(f"compared with {self._origin}")
        return ExitStatus.NO if found.examples or wrong_users or wrong_quotas else self._problems.status


def _admin_of(clients: CommandClients) -> ControllerClerk:
    clerk = clients.clerk
    return ControllerClerk(
        clients.endpoints, clients.reactor, Random(), clients.network, own_cluster=lambda: clerk.cluster
    )
