"""The directory of a host: its record, its certificates, and a subdirectory for each server.

Commands on the same machine communicate with the host through two files in it, so they need no certificate and no
running controller, only write permission. See docs/internals/storage.md.

A host deletes only files that it knows by name. If a server's directory contains other files, it is kept with the
suffix ``.deleted``, and the host logs ``directory_left``.
"""

import fcntl
import os
import re
import secrets
import shutil
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from twisted.logger import Logger

from twisted_kv.common.codec import Malformed
from twisted_kv.errors import CommandRefused, StartRefused
from twisted_kv.operations.admin.atomic_file import sync_directory, write_durably
from twisted_kv.operations.hosts.supervisor import HostRecord
from twisted_kv.replica.membership.fencing import EXCLUDED_FACT
from twisted_kv.replica.membership.member_record import CLUSTER
from twisted_kv.settings.host_access import RECORD_FILE, TLS_FOLDER
from twisted_kv.settings.host_access import START_ADVICE as START_ADVICE
from twisted_kv.state_machine.hosts import HostRow, PlacementSettings, ServerRow
from twisted_kv.state_machine.members import read_membership
from twisted_kv.storage.directory import delete_directory, lock_directory, open_directory, refuse_world_writable
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.nested_stores import holds_replica
from twisted_kv.storage.path_checks import exists
from twisted_kv.storage.read_only import TookTooLong, open_read_only, process_with_lock
from twisted_kv.storage.schema import LOG
from twisted_kv.storage.sqlite_file import reading

INIT_FILE: Final = "init.json"
PAUSE_FILE: Final = "paused"
TRASH_SUFFIX: Final = ".deleted"
DIFFERED_SUFFIX: Final = ".differed"
KEPT_SUFFIX: Final = ".kept"
EXCLUDED_FILE: Final = "excluded"
"""Marks a kept directory whose group was recovered without it. Only the operator deletes such a directory."""
SERVER_NAME: Final = r"(controller|group-\d+)-\d+"
READ_SECONDS: Final = 10.0
_KEPT_NAME: Final = re.compile(rf"{SERVER_NAME}(\.[0-9a-f]{{8}})?\{KEPT_SUFFIX}")
_TRASH_NAME: Final = re.compile(rf"{SERVER_NAME}\.[0-9a-f]{{8}}\{TRASH_SUFFIX}")
_STAGING_NAME: Final = re.compile(r"backup\.[0-9a-f]{8}\.unfinished")


class InitRequest(msgspec.Struct, frozen=True):
    """What ``twisted-kv host init`` asks of a waiting host.

    Attributes:
        options: the first controller's options, such as the number of shards.
        authority: the directory of an existing CA, or "" to create one.
    """

    settings: PlacementSettings
    label: str
    options: dict[str, int] = {}
    authority: str = ""


class FoundReplica(NamedTuple):
    """A server directory that is not yet listed in the host's record."""

    path: Path
    gid: int
    node: int
    consensus: str
    cluster: str


class HostDirectory:
    """The directory of a host. Methods raise StartRefused if it cannot be used.

    Attributes:
        tls: the subdirectory with the keys and certificates.
    """

    log = Logger(__name__)

    def __init__(self, path: Path) -> None:
        self.path = path
        self.tls = path / TLS_FOLDER
        self._lock: int | None = None

    @property
    def is_in_use(self) -> bool:
        """Whether a running host has locked the directory."""
        return process_with_lock(str(self.path)) is not None

    def open(self) -> None:
        """Create the directory if it is missing, and keep other hosts from using it."""
        if holds_replica(str(self.path)):
            raise StartRefused(
                f"{self.path} is the directory of a single server. To let a host take it over, move it into an empty "
                "directory, and name that one with --data"
            )
        refuse_world_writable(str(self.path))
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._lock = lock_directory(str(self.path))

    def close(self) -> None:
        """Release the directory."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def load(self) -> HostRecord | None:
        """Return the record, or None if the host does not belong to a cluster yet."""
        advice = "move it away, and start the host with --join and a new token"
        return self._read(RECORD_FILE, HostRecord, "is damaged ({}): " + advice)

    def save(self, record: HostRecord) -> None:
        """Store the record durably."""
        write_durably(self.path / RECORD_FILE, msgspec.json.format(msgspec.json.encode(record)))

    # ── requests of commands ───────────────────────────────────────────────────────────────────────

    def request_init(self, request: InitRequest) -> None:
        """Ask the waiting host to found a cluster. The host may run as another user than this command."""
        self._read_init_request()
        write_durably(self.path / INIT_FILE, msgspec.json.encode(request), 0o644)

    def take_init_request(self) -> InitRequest | None:
        """Return the request to found a cluster, if there is one, and delete it."""
        request = self._read_init_request()
        if request is not None:
            (self.path / INIT_FILE).unlink(missing_ok=True)
        return request

    def _read_init_request(self) -> InitRequest | None:
        return self._read(INIT_FILE, InitRequest, "is not a request of twisted-kv host init ({}): move it away")

    @contextmanager
    def pausing(self, names: Collection[str]) -> Iterator[None]:
        """Ask the host to keep these servers stopped until the block ends or this process exits."""
        with suppress(FileNotFoundError):
            if not re.fullmatch(rf"({SERVER_NAME}\n?)*", (self.path / PAUSE_FILE).read_text("ascii", "replace")):
                raise CommandRefused(f"{self.path / PAUSE_FILE} would be overwritten: move it away")
        write_durably(self.path / PAUSE_FILE, "\n".join(names).encode(), 0o644)
        with open(self.path / PAUSE_FILE, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                yield
            finally:
                (self.path / PAUSE_FILE).unlink(missing_ok=True)

    def paused(self) -> Collection[str]:
        """Return the names of the servers that a command needs stopped."""
        with suppress(OSError), open(self.path / PAUSE_FILE) as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return file.read().split()
        return ()

    # ── directories of servers ─────────────────────────────────────────────────────────────────────

    def find_replicas(self, known: Collection[ServerRow] = ()) -> list[FoundReplica]:
        """Return the server directories that were moved here to be adopted, and check that they are not in use."""
        found, names = [], {server.name for server in known}
        for path in sorted(self.path.iterdir()):
            if path.name in names or path.name.endswith((TRASH_SUFFIX, KEPT_SUFFIX)) or not holds_replica(str(path)):
                continue
            directory = open_directory(str(path), create=False)
            try:
                facts = directory.log.identity()
            finally:
                directory.close()
            if not facts.get(CLUSTER):
                raise StartRefused(
                    f"the server in {path} belongs to no cluster yet, or an older version has run it last: start it "
                    "once in its cluster with this version, or move it away"
                )
            found.append(FoundReplica(path, int(facts["gid"]), int(facts["node"]), facts["consensus"], facts[CLUSTER]))
        if len({(each.gid, each.node) for each in found} | {each.id for each in known}) < len(found) + len(known):
            raise StartRefused(f"two directories in {self.path} belong to the same server: move the older one away")
        return found

    def take_over(self, found: Collection[FoundReplica], row: HostRow) -> None:
        """Rename adopted directories to their servers' names in ``row``."""
        names = {server.id: server.name for server in row.servers}
        for replica in found:
            if (replica.gid, replica.node) in names:
                replica.path.rename(self.path / names[replica.gid, replica.node])
        sync_directory(self.path)

    def delete_server(self, server: ServerRow) -> None:
        """Delete the files of a stopped server. This blocks. What cannot be deleted is logged, and left."""
        path, mark = self.path / server.name, self.path / (server.name + DIFFERED_SUFFIX)
        if self._is_excluded(server):
            self._keep_excluded(path)
            return
        if exists(mark):
            with suppress(OSError):  # a mount point
                self._keep(path)
                mark.unlink()
        # Rename first, so that a half-deleted directory is not mistaken for a server's. A mount point cannot be
        # renamed.
        with suppress(OSError):
            path = path.rename(self.path / f"{server.name}.{secrets.token_hex(4)}{TRASH_SUFFIX}")
            sync_directory(self.path)
        self._delete(path)

    def mark_differed(self, server: ServerRow) -> None:
        """Make ``delete_server`` keep the directory of a server whose data diverged from its group's.

        It may be the only one with the right data, if the other members were started from older copies.
        """
        with suppress(OSError):
            (self.path / (server.name + DIFFERED_SUFFIX)).touch()

    def _is_excluded(self, server: ServerRow) -> bool:
        """Return whether a group was recovered without this server, which may have the only copy of some writes."""
        log_file = self.path / server.name / LOG.file
        try:
            if not exists(log_file) or not log_file.stat().st_size:
                return False
            # This needs no lock, no free space and no intact data file.
            with open_read_only(str(log_file), False, time.monotonic, READ_SECONDS) as connection, reading(LOG.file):
                facts = dict(connection.execute("SELECT name, value FROM identity"))
            stored, record = read_membership(facts), self.load()
        except Damaged, Malformed:
            return False
        except StartRefused, TookTooLong, OSError:
            return True
        current = record.assignment.identities.get(server.gid, "") if record is not None else ""
        return bool(facts.get(EXCLUDED_FACT)) or (stored is not None and current not in ("", stored.members.identity))

    def _keep_excluded(self, path: Path) -> None:
        name = path.name
        with suppress(OSError):  # a mount point stays where it is
            (path / EXCLUDED_FILE).touch()
            path = self._rename_to_kept(path)
        text = "{server} may have writes that its recovered group lacks, so its directory is kept in {path}"
        self.log.warn(text, event="directory_kept", server=name, path=str(path))

    def _keep(self, path: Path) -> None:
        if exists(path):
            self.delete_kept()
            kept = self._rename_to_kept(path)
            text = "The data of {server} has differed from that of its group, and is kept in {path}"
            self.log.warn(text, event="directory_kept", server=path.name, path=str(kept))

    def _rename_to_kept(self, path: Path) -> Path:
        kept = path.with_suffix(KEPT_SUFFIX)
        # A recovered group can use the same node number again.
        kept = path.rename(path.with_suffix(f".{secrets.token_hex(4)}{KEPT_SUFFIX}") if exists(kept) else kept)
        sync_directory(self.path)
        return kept

    def kept_paths(self) -> list[Path]:
        """Return the directories of servers that were kept instead of deleted."""
        return sorted([path for path in self.path.iterdir() if _KEPT_NAME.fullmatch(path.name)])

    def delete_kept(self) -> None:
        """Delete the directories that were kept because their data diverged from the group's. This blocks."""
        for path in self.kept_paths():
            if not exists(path / EXCLUDED_FILE):
                self._delete(path)

    def empty_trash(self) -> None:
        """Complete the deletions that were interrupted. This blocks."""
        for path in self.path.iterdir():
            if _TRASH_NAME.fullmatch(path.name):
                self._delete(path)
        self._delete_staged_backups()

    @contextmanager
    def staging_backup(self) -> Iterator[Path]:
        """Yield a new directory that holds a backup's files until they are uploaded. This blocks."""
        self._delete_staged_backups()
        path = self._new_staging_path()
        path.mkdir(mode=0o700)
        try:
            yield path
        finally:
            self.delete_staged_backup(path)

    def delete_staged_backup(self, path: Path) -> None:
        """Delete a staging directory. It is renamed first, so that a running backup cannot upload a partial one."""
        with suppress(OSError):
            shutil.rmtree(path.rename(self._new_staging_path()))

    def _delete_staged_backups(self) -> None:
        for name in filter(_STAGING_NAME.fullmatch, os.listdir(self.path)):
            self.delete_staged_backup(self.path / name)

    def _new_staging_path(self) -> Path:
        return self.path / f"backup.{secrets.token_hex(4)}.unfinished"

    def _delete(self, path: Path) -> None:
        try:
            with suppress(FileNotFoundError):
                delete_directory(str(path))
        except OSError as error:
            text = "{path} is no longer needed, but cannot be deleted ({error}): look at what is left, and delete it"
            self.log.warn(text, event="directory_left", path=str(path), error=error.strerror)

    def _read[T](self, name: str, kind: type[T], complaint: str) -> T | None:
        try:
            return msgspec.json.decode((self.path / name).read_bytes(), type=kind)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise StartRefused(f"{self.path / name}: {error.strerror}") from None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise StartRefused(f"{self.path / name} {complaint.format(error)}") from None
