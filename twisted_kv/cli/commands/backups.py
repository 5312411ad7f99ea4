"""Help section "Data", second part: commands that copy all keys from and to files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import IO, Any, BinaryIO, NamedTuple

import click
import msgspec
from twisted.internet.defer import CancelledError

from twisted_kv.admin import import_export
from twisted_kv.admin.atomic_file import write_atomically
from twisted_kv.admin.backup import Backup
from twisted_kv.admin.backup_directory import Archive, ArchiveWriter, Manifest, open_archive
from twisted_kv.admin.backup_targets import find_backup, parse_target
from twisted_kv.admin.directory_keys import read_keys
from twisted_kv.admin.import_export import leased_text
from twisted_kv.admin.import_formats import read_lines
from twisted_kv.admin.key_pages import encode_page
from twisted_kv.admin.redis_copy import RedisCopy
from twisted_kv.admin.restore import (
    RestoreMode,
    check_restore,
    differing_users,
    following_revision,
    raise_revisions,
    record_restore,
    restore,
    restore_users,
    wait_for_a_group,
)
from twisted_kv.cli import command_runner, render
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_runner import (
    ExitStatus,
    call_interruptibly,
    exiting_when_interrupted,
    interruptible_file,
    write_error,
)
from twisted_kv.cli.commands.data import DATA
from twisted_kv.cli.options import ConnectionOptions, FileParameter, PathParameter, pass_connection_options
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.cluster_status.number_ranges import format_ranges
from twisted_kv.errors import CommandRefused
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.users import User

_prefix_option = click.option("--prefix", default="", help="Only the keys that begin with this text.")


class _Problems(list[str]):
    """The parts of its work that a command could not do."""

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


@DATA.command("load")
@click.argument("file", type=FileParameter("rb"))
@pass_connection_options
def load_command(options: ConnectionOptions, file: BinaryIO) -> int:
    """Store the keys of a file of JSON lines, CSV or TSV.

    Each line is {"key": ..., "value": ...}, or has "value_base64" for bytes; "ttl" are the seconds until the key
    expires. CSV and TSV have a header with the same names; printed tables are refused. Exports of etcd and Consul also
    work. Keys with a lease, such as locks, are left out. If FILE is -, standard input is read. The exit status is 1 if
    the file shows that it is incomplete; its other keys are still loaded.

    The header of CSV names the columns in any order and case. Other columns are refused, except the unnamed row numbers
    of pandas and R. The delimiter is a comma, a semicolon, a tab or |, as in the header. If the header has spaces
    around its names, the spaces around all cells are removed, except within quotes. Empty rows, and up to 20 lines
    above the header, are skipped. In files that were joined, each header applies to the rows below it. If a key occurs
    twice, its last value is stored.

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
            found = await import_export.load(
                clients.clerk, lines, options.timeout_seconds, on_progress, problems.report, write_error
            )
        if not any(found) and not problems:
            write_error("the input has no keys; if it comes from another program, that one may have failed")
        if options.as_json:
            render.write_json({"loaded": found.copied, "leased": found.leased})
        else:
            render.write_line(f"{found.copied} keys loaded")
            if found.leased:
                render.write_line(import_export.leased_text(found.leased))
        return problems.status

    return run_with_clients(options, work)


def _share_read(file: BinaryIO) -> float:
    """Return the share of a file that was read; 0 for a pipe."""
    with suppress(OSError, ZeroDivisionError):
        return min(1.0, file.tell() / os.fstat(file.fileno()).st_size)
    return 0.0


@DATA.command("dump")
@click.argument("file", type=PathParameter(dir_okay=False), default="-")
@click.option(
    "--from",
    "directory",
    type=PathParameter(exists=True, file_okay=False),
    metavar="DIR",
    help="Read the directory of a stopped server of a group, in place of the cluster.",
)
@_prefix_option
@pass_connection_options
def dump_command(options: ConnectionOptions, file: str, directory: str | None, prefix: str) -> int:
    """Write all keys and values as JSON lines, for load.

    Shards are read one after the other, so the result is not as of one moment. Keys with a lease, such as locks, are
    left out: the clients that own them store them again. Each collection of Redis is as of one moment. The exit status
    is 1 if something else was left out. An existing FILE is replaced only when the new one is complete.

    \b
    twisted-kv dump backup.jsonl
    twisted-kv dump --prefix shop/ shop.jsonl
    twisted-kv dump --from /var/lib/kv/group-100-3 left-over.jsonl
    """

    problems = _Problems()

    async def read_directory(_: Any) -> int:
        with exiting_when_interrupted(), _open_output(file, problems) as opened:
            leased = 0
            for page in read_keys(str(directory), problems.report, prefix):
                opened.write(encode_page(page).decode())
                leased += len(page.leased)
        if leased:
            write_error(import_export.leased_text(leased))
        return problems.status

    async def work(clients: CommandClients) -> int:
        configuration = await clients.clerk.configuration(timeout=options.timeout_seconds)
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
            )
        if found.leased:
            write_error(import_export.leased_text(found.leased))
        return problems.status

    return run_with_clients(options, work) if directory is None else command_runner.run(read_directory)


@DATA.command("copy-redis")
@click.argument("source")
@click.argument("target")
@pass_connection_options
def copy_redis_command(options: ConnectionOptions, source: str, target: str) -> int:
    """Copy the keys of a running Redis, of all types and with their deadlines.

    SOURCE is the URL of Redis, and TARGET that of the option --redis of a server. If SOURCE names no database, all are
    copied; if it is a node of a Redis Cluster, all nodes are. Keys that exist at TARGET are replaced. Stop the programs
    that write to Redis first, since later changes are not copied. The exit status is 1 if a key could not be copied;
    all others are still copied.

    \b
    twisted-kv copy-redis redis://old:6379 redis://127.0.0.1:6379
    twisted-kv copy-redis redis://old:6379/2 rediss://site:PASSWORD@new:6379/0
    """
    with (
        exiting_when_interrupted(),
        closing(RedisCopy(source, target)) as copy,
        render.progress_bar("copying keys", copy.total) as on_progress,
    ):
        result = copy.run(on_progress)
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
    with click.open_file(file, "w", encoding="utf-8") if file == "-" else write_atomically(file) as opened:
        yield opened
        opened.flush()
        if problems and file != "-" and Path(file).is_file():
            raise CommandRefused(f"{file} was not replaced, because the dump is incomplete: name a new file")


def _utc_time() -> str:
    """Return the time in UTC, to the second."""
    return datetime.now(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


@DATA.command("backup")
@click.argument("target", metavar="DIR")
@pass_connection_options
def backup_command(options: ConnectionOptions, target: str) -> int:
    """Write the keys and the users of the running cluster to DIR.

    DIR must be new or empty. It can also be the URL of a folder in object storage. Each shard is complete, as of one
    moment, and contains every write that was acknowledged before the backup began. Keys with a lease, such as locks,
    are left out: the clients that own them store them again. An interrupted backup has no manifest, and cannot be
    restored. Keep a backup secret, since it contains the hashes of all passwords.

    \b
    twisted-kv backup backups/monday
    twisted-kv backup s3://backups/kv/monday
    """
    place = parse_target(target)

    async def work(clients: CommandClients) -> int:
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
            )
            manifest = await taking.take(_utc_time)
        write_manifest(manifest, options.as_json)
        if taking.has_old_servers and manifest.format > 1:
            write_error(
                "the twisted-kv command of the servers' version cannot restore this backup, because keys in it expire: "
                "to go back to that version, restore the backup into its servers with this command"
            )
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


@contextmanager
def _open_backup(target: str) -> Iterator[Archive]:
    try:
        with find_backup(parse_target(target), write_error).reading() as directory:
            yield open_archive(directory)
    except CommandRefused as refusal:
        raise click.ClickException(str(refusal)) from None


@DATA.command("verify-backup")
@click.argument("target", metavar="DIR")
@pass_connection_options
def verify_backup_command(options: ConnectionOptions, target: str) -> int:
    """Check that the backup in DIR is complete and undamaged.

    This reads every file, and needs no cluster. DIR is given as for restore. The exit status is 1 if the backup cannot
    be restored.

    \b
    twisted-kv verify-backup backups/monday
    twisted-kv verify-backup s3://backups/kv
    """
    with _open_backup(target) as archive, render.progress_bar("verifying keys", archive.manifest.keys) as on_progress:
        for done in accumulate(archive.verify()):
            on_progress(done)
        users = len(archive.read_users())
    write_manifest(archive.manifest, options.as_json)
    if not options.as_json:
        render.write_line(f"the backup of {archive.manifest.begun} is complete and undamaged; it has {users} users")
    return ExitStatus.DONE


@DATA.command("restore")
@click.argument("target", metavar="DIR")
@click.option("--merge", is_flag=True, help="Write only missing keys; the cluster may hold others.")
@click.option("--overwrite", is_flag=True, help="Also replace values that differ; the cluster may hold other keys.")
@_prefix_option
@click.option("--users", is_flag=True, help="Also create the missing users; with --overwrite, replace the others too.")
@click.option("--check", is_flag=True, help="Write nothing; exit with 1 unless the cluster has what the backup has.")
@pass_connection_options
def restore_command(
    options: ConnectionOptions, target: str, merge: bool, overwrite: bool, prefix: str, users: bool, check: bool
) -> int:
    """Write the keys of the backup in DIR into the running cluster.

    DIR can also be the URL of a folder in object storage. Of a folder of regular backups, the newest complete one is
    used. The cluster may have other groups and shards. If it has other keys, --merge or --overwrite is needed. All
    files are checked before the first write. No key is deleted. After an interruption, run the same command again.
    Revisions, and so the tokens of locks, continue above those of the lost cluster. Running clients of that cluster
    continue with this one, if it has the same addresses.

    \b
    twisted-kv restore --users backups/monday
    twisted-kv restore --users --check backups/monday
    twisted-kv restore --overwrite --prefix shop/ backups/monday
    twisted-kv restore --users s3://backups/kv
    """
    if merge and overwrite:
        raise click.UsageError("--merge and --overwrite exclude each other")
    mode: RestoreMode = "merge" if merge else "overwrite" if overwrite else "empty"
    with _open_backup(target) as archive:
        saved_users = archive.read_users() if users else None
        if saved_users == []:
            write_error("this backup has no users: its cluster had none, or a version before 0.3 has taken it")
        request = _Restore(archive, prefix, saved_users, options)
        return run_with_clients(options, request.check if check else partial(request.write, mode))


class _Restore(NamedTuple):
    """What a user wants of a backup. ``users``: None if they are not wanted."""

    archive: Archive
    prefix: str
    users: list[User] | None
    options: ConnectionOptions

    async def write(self, mode: RestoreMode, clients: CommandClients) -> int:
        """Restore it."""
        clerk, network, reactor = clients.clerk, clients.network, clients.reactor
        manifest, timeout, problems = self.archive.manifest, self.options.timeout_seconds, _Problems()
        admin = ControllerClerk(clients.endpoints, reactor, Random(), network, own_cluster=lambda: clerk.cluster)

        async def continue_revisions() -> None:
            # This ends the history of all watches, which a repair of some keys need not do to other applications.
            is_repair = self.prefix and manifest.cluster == clerk.cluster
            if not is_repair and (revision := following_revision(manifest, datetime.now(UTC))):
                await raise_revisions(clerk, reactor, network, revision, timeout, write_error)

        configuration = await wait_for_a_group(clerk, reactor, timeout)
        with (
            _explaining_interrupt("run the same command again to continue"),
            render.progress_bar("restoring keys", None if self.prefix else manifest.keys) as on_progress,
        ):
            steps = (on_progress, continue_revisions, call_interruptibly, problems.report)
            done = await restore(clerk, configuration, self.archive, mode, timeout, *steps, prefix=self.prefix)
        users = None if self.users is None else await restore_users(admin, self.users, mode == "overwrite", timeout)
        if manifest.cluster not in ("", clerk.cluster) and not self.prefix:
            await record_restore(admin, reactor, manifest.cluster, timeout, write_error)
        leased = done.leased + (0 if self.prefix else manifest.leased)
        self._require_keys(done.keys, problems)
        if manifest.format == 1:
            write_error("this backup has format 1, without times to live: none of its keys expires")
        if self.options.as_json:
            facts = {"from": manifest.cluster, "content": manifest.content, "users": users and users._asdict()}
            render.write_json({**vars(done), **facts, "leased": leased})
            return problems.status
        scope = f" with the prefix {quote(self.prefix)}" if self.prefix else ""
        render.write_line(
            f"{done.keys} keys{scope} in the backup: {done.written} written ({done.replaced} replaced another value), "
            f"{done.same} were there, {done.kept} had another value and were left"
        )
        render.write_line(f"{done.others} other keys{scope} are there, untouched")
        if leased:
            render.write_line(leased_text(leased))
        if users is not None:
            render.write_line(f"{len(users.written)} users written; {len(users.kept)} were there and were left")
        elif "users" in manifest.configuration and not self.prefix:
            render.write_line("the users of the backup were not restored: add --users for that")
        return problems.status

    def _require_keys(self, count: int, problems: _Problems) -> None:
        if self.prefix and not count:
            problems.report(f"this backup has no key with the prefix {quote(self.prefix)}; an older one may have")

    async def check(self, clients: CommandClients) -> int:
        """Compare it with the cluster."""
        clerk, network, reactor = clients.clerk, clients.network, clients.reactor
        timeout, problems = self.options.timeout_seconds, _Problems()
        with render.progress_bar("comparing keys", None if self.prefix else self.archive.manifest.keys) as on_progress:
            found = await check_restore(clerk, self.archive, self.prefix, datetime.now(UTC), timeout, on_progress)
        self._require_keys(found.keys, problems)
        admin = ControllerClerk(clients.endpoints, reactor, Random(), network, own_cluster=lambda: clerk.cluster)
        wrong_users = await differing_users(admin, self.users, timeout) if self.users else []
        if self.options.as_json:
            render.write_json({**vars(found), "different_users": wrong_users})
        else:
            render.write_line(
                f"{found.keys} keys in the backup: the cluster has {found.same} with the same value and "
                f"{found.different} with another one; {found.missing} are missing, and {found.expired} have expired"
            )
            if found.examples:
                render.write_line(f"missing or different are, for example, {', '.join(map(quote, found.examples))}")
            if self.users:
                differing = ", ".join(wrong_users) or "none"
                render.write_line(f"{len(self.users)} users in the backup; missing or with other rights: {differing}")
        return ExitStatus.NO if found.examples or wrong_users else problems.status
