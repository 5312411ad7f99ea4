"""Opens the backup or the point in time that a command names, and reports which one that is."""

import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import click

from twisted_kv.cli import render
from twisted_kv.cli.command_runner import write_error
from twisted_kv.cli.options import PathParameter
from twisted_kv.errors import BadRequest, CommandRefused
from twisted_kv.operations.admin.app_permissions import app_prefixes
from twisted_kv.operations.admin.backup_directory import Archive, open_archive
from twisted_kv.operations.admin.backup_folders import CLUSTER_CHARACTERS, StoredBackup, find_backups, list_backups
from twisted_kv.operations.admin.backup_targets import MANIFEST, STORAGE_ERRORS, Target, own_files, parse_target
from twisted_kv.operations.admin.cluster_time import time_text
from twisted_kv.operations.admin.surviving_directories import combine
from twisted_kv.operations.archive.past_state import build_state
from twisted_kv.operations.archive.ranges import RestorableRange, choose_lines, choose_range, find_ranges
from twisted_kv.operations.archive.segments import CHANGES, find_lines
from twisted_kv.operations.archive.times import ParsedTime, exact_text, parse_time
from twisted_kv.operations.cluster_status.number_ranges import counted, format_ranges
from twisted_kv.state_machine.quoting import quote

PARTLY_RESTORED: Final = "warning: this backup was taken during a restore, so it may lack keys"
_KEYS_NAMED_MAX: Final = 20


class TargetParameter(PathParameter):
    """A backup's directory or URL. The path of its manifest also selects it, even if it contains scheduled backups."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if "://" in value or (self.exists and value.endswith(f"/{MANIFEST}")):
            return value
        parse_target(value.lstrip("~"))  # do not report a misspelt URL as a missing directory
        return super().convert(value, param, ctx)


class TimeParameter(click.ParamType):  # type: ignore[type-arg]  # of a later click than the oldest allowed
    """A time as operations/archive/times accepts it."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> ParsedTime:
        try:
            return parse_time(value, time.time())
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _apps_by_prefix(ctx: click.Context, param: click.Parameter, apps: tuple[str, ...]) -> dict[str, str]:
    try:
        return {prefix: app for app in apps for prefix in app_prefixes(app)}
    except BadRequest as error:
        raise click.BadParameter(error.text) from None


app_option: Final = click.option(
    "--app",
    "apps",
    multiple=True,
    metavar="APP",
    callback=_apps_by_prefix,
    help="Select the keys under APP/, and the queues of that application (repeatable).",
)
cluster_option: Final = click.option(
    "--cluster", default="", metavar="ID", help="The cluster whose changes to read, if the folder has several."
)


def is_backup(text: str) -> bool:
    """Return whether a location has backups, as opposed to the files of a group member."""
    if "://" in text or text.endswith(f"/{MANIFEST}"):
        return True
    listing = (target := parse_target(text)).listing() or {}
    return bool(own_files(listing) or CHANGES in listing or find_backups(target))


@contextmanager
def _cleaning_up() -> Iterator[None]:
    """Let SIGTERM unwind the stack, since it would leave temporary files behind."""
    before = signal.signal(signal.SIGTERM, lambda signum, _: sys.exit(128 + signum))
    try:
        yield
    except CommandRefused as refusal:
        raise click.ClickException(str(refusal)) from None
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def open_backup(text: str, earlier_max: int | None) -> Iterator[Archive]:
    """Yield a backup. For a folder of scheduled backups, report the newest and up to ``earlier_max`` earlier ones."""
    with _cleaning_up():
        target = parse_target(text.removesuffix(f"/{MANIFEST}"))
        if found := [] if text.endswith(f"/{MANIFEST}") else find_backups(target):
            write_error(f"the newest complete backup is {found[0].text}")
            for earlier in found[1:][:earlier_max]:
                write_error(f"an earlier one is {earlier.text}")
            _report_ranges(target)
        with _reading(found[0].target if found else target) as archive:
            yield archive


@contextmanager
def _reading(target: Target) -> Iterator[Archive]:
    with target.reading() as directory:
        yield _warn_if_partial(open_archive(directory))


def _warn_if_partial(archive: Archive) -> Archive:
    if "unfinished_restore" in archive.manifest.configuration:
        write_error(PARTLY_RESTORED)
    return archive


def _report_ranges(folder: Target) -> None:
    with suppress(*STORAGE_ERRORS):  # a full backup does not need the changes
        if ranges := find_ranges(folder) if find_lines(folder) else []:
            write_error(
                "the archived changes are used only with --at latest, or with --at and a time from "
                + ", or from ".join([each.text for each in ranges])
            )


@contextmanager
def open_state(text: str, at: ParsedTime | None, cluster: str) -> Iterator[Archive]:
    """Yield the state at a time as a backup, or without a time, the backup that ``open_backup`` selects."""
    if at is None:
        if cluster:
            raise click.UsageError("--cluster needs --at; to select a full backup, name its directory")
        with open_backup(text, 1) as archive:
            yield archive
        return
    write_error(f"--at means {at.text}")
    folder = parse_target(text)
    with _cleaning_up():
        ranges = _ranges_of_cluster(folder, cluster, at.time == inf)
        if at.time == inf and (backup := _backup_after(folder, ranges, cluster)) is not None:
            write_error(f"no archived changes continue the newest backup, so the latest state is {backup.text}")
            with _reading(backup.target) as archive:
                yield archive
            return
        found = choose_range(ranges, at.time)
        with TemporaryDirectory(prefix="twisted-kv-state-") as directory:
            with render.progress_bar("reading changes and keys", None) as on_progress:
                state = build_state(found, at.time, Path(directory), on_progress)
            write_error(
                f"using the state of {exact_text(state.time)}: {found.base_for(at.time).backup.text} and "
                f"{counted(state.changes, 'later change')}"
            )
            if state.cached:
                write_error(f"left out {counted(state.cached, 'key')} of caches, whose changes are not archived")
            yield _warn_if_partial(state.archive)


@contextmanager
def with_directories(archive: Archive, paths: Sequence[str]) -> Iterator[Archive]:
    """Yield a backup in which surviving directories replace the older shards, and report each shard's source."""
    if not paths:
        yield archive
        return
    with TemporaryDirectory(prefix="twisted-kv-state-") as directory:
        with render.progress_bar("reading directories", None) as on_progress:
            state = combine(archive, paths, Path(directory), on_progress)
        for path, shards in state.sources.items():
            used = f"shards {format_ranges(shards)}" if shards else "not used, because it has no newer complete shard"
            write_error(f"{path}: {used}{', and the users and quotas' if path == state.users_from else ''}")
        write_error(f"the backup: {f'shards {format_ranges(state.from_backup)}' if state.from_backup else 'no shards'}")
        if 0 < len(state.from_backup) < len(state.archive.manifest.shards):
            write_error("warning: later transactions lack their changes in the shards that come from the backup")
        if state.undecided:
            write_error(
                "warning: transactions whose decision is in none of the directories were left out; they had locked "
                f"{counted(len(state.undecided), 'key')}: {', '.join(map(quote, state.undecided[:_KEYS_NAMED_MAX]))}"
            )
        yield state.archive


def _ranges_of_cluster(folder: Target, cluster: str, is_latest: bool) -> list[RestorableRange]:
    if not (lines := find_lines(folder)) and is_latest:
        return []
    lines = choose_lines(folder, lines, cluster)
    ranges = [each for each in find_ranges(folder) if each.line.name in [line.name for line in lines]]
    end = max([each.until for each in ranges], default=0.0)
    for line in lines if is_latest else ():
        if all(each.line.name != line.name for each in ranges) and (last := line.newest()) and last.until > end:
            write_error(
                f"warning: the changes up to {time_text(last.until)} cannot be restored, because no full backup was "
                "taken after the last gap; 'twisted-kv changes' shows them"
            )
    return ranges


def _backup_after(folder: Target, ranges: list[RestorableRange], cluster: str) -> StoredBackup | None:
    """Return the newest full backup if it was taken after archiving had stopped, or if there is no range."""
    if not ranges and not cluster:
        return next(iter(find_backups(folder)), None)
    owner = ranges[0].line.owner if ranges else cluster[:CLUSTER_CHARACTERS]
    whole = [each for each in list_backups(folder) if each.is_whole and not each.is_given_up]
    if not cluster and (others := {each.cluster for each in whole if not each.cluster.startswith(owner)}):
        names = ", ".join(sorted([owner, *[each[:CLUSTER_CHARACTERS] for each in others]]))
        raise CommandRefused(f"{folder.location} has backups of the clusters {names}: choose one with --cluster ID")
    newest = max([each for each in whole if each.cluster.startswith(owner)], key=lambda each: each.rank, default=None)
    if newest is None or not ranges:
        return newest
    last = choose_range(ranges, inf)
    is_later = newest.rank > last.bases[-1].backup.rank and newest.manifest.begun >= time_text(last.until)
    return newest if is_later and cluster != last.line.name else None
