"""Writes and reads the directory of a backup: one file for each shard that has keys, the users, and a manifest.

A shard file contains gzip-compressed JSON lines, in the format of ``dump`` and ``load``. Keys with a lease are left
out, as in a dump.

Each file is written under a temporary name, synced and renamed. The manifest is written last, so a backup is complete
exactly if it has a manifest, even after a power failure. The manifest contains the SHA-256 of each file and of itself.

To load the keys of an incomplete backup without any checks: ``gzip -dc DIR/*.gz | twisted-kv load --age AGE -``.
"""

import hashlib
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, BinaryIO, Final

import msgspec
from isal import igzip, isal_zlib

from twisted_kv._version import __version__
from twisted_kv.common.constants import KIB
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.atomic_file import replacing, sync_directory, sync_file
from twisted_kv.operations.admin.import_formats import StoredKey, parse_line
from twisted_kv.operations.admin.key_pages import (
    ROUND_BYTES,
    JobOrder,
    KeyPage,
    StoredEnds,
    decode_page,
    encode_compactly,
)
from twisted_kv.operations.admin.read_ahead import read_ahead
from twisted_kv.state_machine.keys.key_value_hash import MASK, format_hash, hash_items
from twisted_kv.state_machine.operations import total_size
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.users import User, Users
from twisted_kv.storage.path_checks import exists

FORMAT: Final = 2
"""Format 1 has no TTLs and no revisions, and includes keys that had a lease."""
_NOT_IN_FORMAT_1: Final = ("leased", "revision")
MANIFEST: Final = "manifest.json"
USERS: Final = "users.json"
TEMPORARY_SUFFIX: Final = ".new"
_BUFFER_BYTES: Final = 256 * KIB
_COMPRESSION_LEVEL: Final = 1
"""Compression level. Higher levels take much more time and save little space."""
_THREAD_BYTES_MIN: Final = 64 * KIB
"""Pages of this size are written, and files synced, in another thread while the next page is being hashed."""
_WRONG_DIGEST: Final = "its digest is not that of the manifest"
_FILE_NAME: Final = re.compile(r"shard-[0-9]{4}\.jsonl\.gz")


class ShardEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The manifest's record of one shard.

    Attributes:
        gid: the group from which the shard was read.
        num: the configuration number that identifies that group's copy of the shard.
        index, term: the group's log position at which the shard was read.
        bytes: the total size of the keys and values, with text counted as UTF-8.
        content: the hash of the keys and values (``state_machine.key_value_hash``), as 16 hexadecimal digits.
        file: the file name, or "" if the shard has no keys.
        sha256: the file's SHA-256.
        leased: the number of keys that were left out because they have a lease.
        revision: the shard's last revision, or 0 if it had none.
    """

    shard: int
    gid: int
    num: int
    index: int
    term: int
    keys: int = 0
    bytes: int = 0
    content: str = format_hash(0)
    file: str = ""
    file_bytes: int = 0
    sha256: str = ""
    leased: int = 0
    revision: int = 0


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The manifest of a backup.

    Attributes:
        begun, ended: UTC, ISO 8601. Every write acknowledged before ``begun`` is in the backup.
        cluster: id of the cluster.
        configuration: the ``num``, ``shards`` and ``groups`` of the newest configuration when the backup began. It can
            also have unrelated entries, which are stored here because earlier versions reject a manifest with
            additional fields. ``users`` is the SHA-256 of the users file. ``unordered_jobs`` is set if the servers
            could not report the order of waiting jobs. ``unfinished_restore`` is set if a restore was in progress.
            ``quotas`` lists the quotas. ``ttl_from`` is the cluster's time at the snapshots. ``stamp`` and
            ``lines`` are those of its Tail (backup_tail), and ``stamp_time`` is the cluster's time after that was read.
            ``last_changes`` lists each shard's LastChange (surviving_directories) in a state built from an archive.
        content: hash of all shards together.
        digest: SHA-256 of all other fields.
        leased: the total of ``ShardEntry.leased`` over all shards.
        revision: the highest revision of any shard.
    """

    format: int
    program: str
    begun: str
    ended: str
    cluster: str
    configuration: dict[str, Any]
    shards: tuple[ShardEntry, ...]
    keys: int
    bytes: int
    content: str
    digest: str = ""
    leased: int = 0
    revision: int = 0

    @property
    def has_order_of_jobs(self) -> bool:
        """Whether the backup preserves the order of waiting jobs. Backups from versions before 0.3 do not."""
        return not (self.program.startswith(("0.1.", "0.2.")) or "unordered_jobs" in self.configuration)

    @property
    def ttl_from(self) -> float | None:
        """The Unix time from which the keys' TTLs count, or None if the clocks disagreed."""
        found: float | None = self.configuration.get("ttl_from", datetime.fromisoformat(self.begun).timestamp())
        return found

    def with_digest(self) -> Manifest:
        """Return the manifest with its digest."""
        return msgspec.structs.replace(self, digest=_digest_of(self.stored_fields()))

    def stored_fields(self) -> dict[str, Any]:
        """Return the manifest's fields as a dict, without the fields that its format version lacks."""
        fields: dict[str, Any] = msgspec.to_builtins(self)
        for each in (fields, *fields["shards"]) if self.format == 1 else ():
            for name in _NOT_IN_FORMAT_1:
                del each[name]
        return fields


def _digest_of(fields: dict[str, Any]) -> str:
    """Return the digest of a manifest with these fields, which are fewer in older formats."""
    return hashlib.sha256(msgspec.json.encode({**fields, "digest": ""})).hexdigest()


def make_manifest(
    begun: str, ended: str, cluster: str, configuration: dict[str, Any], shards: list[ShardEntry]
) -> Manifest:
    """Return the manifest of these shards."""
    content = sum(int(each.content, 16) for each in shards) & MASK
    keys, size = sum(each.keys for each in shards), sum(each.bytes for each in shards)
    in_order = tuple(sorted(shards, key=lambda each: each.shard))
    made = Manifest(
        FORMAT,
        __version__,
        begun,
        ended,
        cluster,
        configuration,
        in_order,
        keys,
        size,
        format_hash(content),
        leased=sum(each.leased for each in shards),
        revision=max((each.revision for each in shards), default=0),
    )
    return made.with_digest()


# ── writing ────────────────────────────────────────────────────────────────────────────────────────


class ArchiveWriter:
    """A backup that is being written.

    Args:
        directory: created if it is missing; must be empty.
    Raises:
        CommandRefused: the directory is not empty.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._created: list[Path] = []
        self._files: list[ShardFile] = []
        self._crcs: dict[str, int] = {}
        self._is_new = not exists(directory)
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        names = os.listdir(directory)
        if MANIFEST in names:
            raise CommandRefused(f"{directory} already contains a backup: use another directory")
        if any(name.endswith(TEMPORARY_SUFFIX) or _FILE_NAME.fullmatch(name) for name in names):
            raise CommandRefused(f"{directory} contains an interrupted backup: delete it, or use another directory")
        if names:
            raise CommandRefused(f"{directory} is not empty: use another directory")

    def create_file(self, shard: int, label: object) -> ShardFile:
        """Create a file for a copy of a shard; ``label`` distinguishes it from other copies of the same shard."""
        path = self.directory / f"shard-{shard:04}.{label}{TEMPORARY_SUFFIX}"
        self._created.append(path)
        self._files.append(ShardFile(path))
        return self._files[-1]

    def commit_file(self, part: ShardFile, entry: ShardEntry) -> ShardEntry:
        """Rename a finished shard file, or delete it if it has no keys. Return ``entry`` with the file's metadata."""
        name = f"shard-{entry.shard:04}.jsonl.gz" if part.keys else ""
        self._files.remove(part)
        if name:
            part.wait_until_synced()
            self._created.append(self.directory / name)
            os.rename(part.path, self.directory / name)
            self._crcs[name] = part.crc
        else:
            part.discard()
        return msgspec.structs.replace(
            entry,
            keys=part.keys,
            bytes=part.bytes,
            content=format_hash(part.content),
            file=name,
            file_bytes=part.file_bytes,
            sha256=part.sha256,
            leased=entry.leased + part.leased,
        )

    def read_back(self) -> Iterator[None]:
        """Check that the committed files are as they were written, yielding after each. Raises DamagedBackup."""
        for name, expected in self._crcs.items():
            crc = 0
            try:
                with open(path := self.directory / name, "rb") as file:
                    while content := file.read(_BUFFER_BYTES):
                        crc = isal_zlib.crc32(content, crc)
            except OSError as error:
                raise DamagedBackup(path, str(error)) from None
            if crc != expected:
                raise DamagedBackup(path, "its checksum is wrong")
            yield

    def add_users(self, users: Users) -> dict[str, Any]:
        """Write the users, if there are any. Return the entries of ``Manifest.configuration`` for users and quotas."""
        quotas = [{**msgspec.structs.asdict(each), "prefixes": [*each.prefixes]} for each in users.quotas]
        return ({"users": self.write_users(users)} if users.users else {}) | ({"quotas": quotas} if quotas else {})

    def copy_users(self, other: Archive) -> dict[str, Any]:
        """Like ``add_users``, with the users and quotas of another backup. Raises DamagedBackup."""
        plain = other.manifest.configuration
        if "users" in plain:
            other.read_users()
            self._created.append(self.directory / USERS)
            shutil.copy(other.directory / USERS, self.directory)
        return {name: plain[name] for name in ("users", "quotas") if name in plain}

    def write_users(self, users: Users) -> str:
        """Write the file of users, and return its SHA-256."""
        rates = {name: {"rate": rate} for name, rate in users.rates}
        stored = [msgspec.structs.asdict(user) | rates.get(user.name, {}) for user in users.users]
        return hashlib.sha256(self._write_json(USERS, stored)).hexdigest()

    def finish(self, manifest: Manifest) -> None:
        """Write the manifest, which completes the backup."""
        sync_directory(self.directory)
        self._write_json(MANIFEST, manifest.stored_fields())
        sync_directory(self.directory.absolute().parent)

    def _write_json(self, name: str, value: Any) -> bytes:
        content = msgspec.json.format(msgspec.json.encode(value), indent=1) + b"\n"
        self._created.append(self.directory / name)
        with replacing(self.directory / name, 0o600, unfinished=self.directory / (name + TEMPORARY_SUFFIX)) as file:
            file.write(content)
        return content

    def discard(self) -> None:
        """Delete what was written, and the directory if it is new and then empty."""
        for file in self._files:
            with suppress(OSError):  # closing writes, which may be what has failed
                file.discard()
        for path in reversed(self._created):  # the manifest first
            path.unlink(missing_ok=True)
        if self._is_new:
            with suppress(OSError):  # it is not empty, or may not be deleted
                self.directory.rmdir()


class ShardFile:
    """Writes the backup file for one shard. Keys can be added in any order, but each only once.

    Attributes:
        keys, bytes, content, leased: as in ``ShardEntry``, for the keys added so far.
        ends: the keys' expiry records, which ``copy_to`` applies.
        crc: the CRC-32 of the finished file, which is much cheaper to check than its SHA-256.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.keys = 0
        self.bytes = 0
        self.content = 0
        self.leased = 0
        self.ends = StoredEnds()
        self.file_bytes = self.crc = 0
        self._jobs = JobOrder()
        self._file: BinaryIO | None = None
        self._sha256 = hashlib.sha256()
        self._gzip = isal_zlib.compressobj(_COMPRESSION_LEVEL, isal_zlib.DEFLATED, 16 + isal_zlib.MAX_WBITS)
        self._thread = ThreadPoolExecutor(1)  # starts with its first task
        self._writing: Future[None] | None = None
        self._syncing: Future[None] | None = None

    @property
    def sha256(self) -> str:
        """SHA-256 of the file; "" if there are no keys."""
        return self._sha256.hexdigest() if self.keys else ""

    def add(self, values: dict[str, Value], created: Mapping[str, int] = {}, ttls: Mapping[str, float] = {}) -> None:
        """Add keys and their values. ``created`` has creation revisions, which determine the order of queued jobs."""
        page = KeyPage(values, ttls)
        self._jobs.hold(page, created)
        self.add_page(page)

    def finish(self) -> None:
        """Write what is left. Then sync and close the file; for a large one, ``wait_until_synced`` awaits that."""
        for page in self._jobs.release():
            self.add_page(page)
        if self._file is not None:
            self._wait_for_page()
            self._write(self._gzip.flush())
            self._file.flush()
            if self.file_bytes < _THREAD_BYTES_MIN:
                _sync_and_close(self._file)
            else:
                self._syncing = self._thread.submit(_sync_and_close, self._file)
            self._thread.shutdown(wait=False)

    def wait_until_synced(self) -> None:
        """Wait until the finished file is on disk. Raises OSError."""
        self._thread.shutdown()
        if self._syncing is not None:
            self._syncing.result()

    def copy_to(self, other: ShardFile) -> Iterator[None]:
        """Copy this finished file's keys to another one, omitting leased keys. Yields after each page."""
        if self.keys:
            with open(self.path, "rb") as file:
                for lines in _read_lines(file):
                    page = decode_page(lines)
                    ended = self.ends.apply(page.values)
                    other.add_page(ended._replace(ttls={**page.ttls, **ended.ttls}))
                    yield

    def discard(self) -> None:
        """Close and delete the file."""
        self._thread.shutdown()
        self._jobs.close()
        self.ends.close()
        if self._file is not None:
            self._file.close()
        self.path.unlink(missing_ok=True)

    def add_page(self, page: KeyPage) -> None:
        """Add keys whose order is already that of the queued jobs."""
        self.leased += len(page.leased)
        if not page.values:
            return
        self.keys += len(page.values)
        self.bytes += total_size(page.values) + total_size(page.values.values())
        self.content = (self.content + hash_items(page.values)) & MASK
        if self._file is None:
            self._file = open(_create_file(self.path), "wb")  # noqa: SIM115 – closed by finish or discard
        lines = encode_compactly(page)
        self._wait_for_page()
        if len(lines) < _THREAD_BYTES_MIN:
            self._write_lines(lines)
        else:
            self._writing = self._thread.submit(self._write_lines, lines)

    def _wait_for_page(self) -> None:
        """Wait for the page that the other thread is writing, if any."""
        writing, self._writing = self._writing, None
        if writing is not None:
            writing.result()

    def _write_lines(self, lines: bytes) -> None:
        self._write(self._gzip.compress(lines))

    def _write(self, content: bytes) -> None:
        assert self._file is not None
        self._sha256.update(content)
        self.crc = isal_zlib.crc32(content, self.crc)
        self.file_bytes += len(content)
        self._file.write(content)


def _sync_and_close(file: BinaryIO) -> None:
    with file:
        sync_file(file)


def _read_lines(file: Any) -> Iterator[bytes]:
    """Yield the content of a compressed file in parts that consist of whole lines."""
    with igzip.IGzipFile(fileobj=file, mode="rb") as unpacked:
        while lines := unpacked.read(_BUFFER_BYTES):
            yield lines + unpacked.readline()


def _create_file(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)


# ── reading ────────────────────────────────────────────────────────────────────────────────────────


class DamagedBackup(CommandRefused):
    """A file of a backup is not as it was written."""

    def __init__(self, path: Path | str, complaint: str) -> None:
        super().__init__(f"{path} is damaged ({complaint}): use another backup; nothing was written")
        self.path = path
        self.reason = complaint


@dataclass(frozen=True)
class Archive:
    """A complete backup."""

    directory: Path
    manifest: Manifest

    def verify(self) -> Iterator[int]:
        """Decode every file and compare its keys with the manifest; yield the number of keys of each page.

        Raises:
            DamagedBackup: a file is not as it was written.
        """
        self.read_users()
        for facts in self.manifest.shards:
            content = 0
            for page in self.read_pages(facts):
                content += hash_items(page.values) + hash_items(page.leased)
                yield len(page.values) + len(page.leased)
            if facts.file and format_hash(content & MASK) != facts.content:
                raise DamagedBackup(self.directory / facts.file, _WRONG_DIGEST)

    def read_users(self) -> list[User]:
        """Return the users. Raises DamagedBackup."""
        return [User(each.name, each.admin, each.reads, each.writes, each.verifier) for each in self._read_users_file()]

    def read_rates(self) -> dict[str, int]:
        """Return the rate limits, by username. Raises DamagedBackup."""
        return {each.name: each.rate for each in self._read_users_file() if each.rate}

    def read_quotas(self) -> list[Quota]:
        """Return the quotas. Raises DamagedBackup."""
        try:
            named = msgspec.convert(self.manifest.configuration.get("quotas", []), list[_NamedQuota])
        except ValueError as error:
            raise DamagedBackup(self.directory / MANIFEST, str(error)) from None
        return [Quota(*msgspec.structs.astuple(quota)) for quota in named]

    def _read_users_file(self) -> list[_NamedUser]:
        path, expected = self.directory / USERS, self.manifest.configuration.get("users")
        if expected is None:
            return []
        try:
            content = path.read_bytes()
            if hashlib.sha256(content).hexdigest() != expected:
                raise ValueError(_WRONG_DIGEST)
            return msgspec.json.decode(content, type=list[_NamedUser])
        except (OSError, ValueError) as error:
            raise DamagedBackup(path, str(error)) from None

    def read_shard(self, entry: ShardEntry) -> Iterator[StoredKey]:
        """Yield the keys of one shard individually. Otherwise like ``read_pages``."""
        for page in self.read_pages(entry):
            yield from [StoredKey(key, value, page.ttls.get(key)) for key, value in page.values.items()]

    def read_all_pages(self) -> Iterator[tuple[str, KeyPage]]:
        """Like ``read_pages`` for every shard, with each page's file name. Another thread reads the next pages."""
        pages = ((entry.file, page) for entry in self.manifest.shards for page in self.read_pages(entry))
        return read_ahead(pages, lambda item: item[1].size, 2 * ROUND_BYTES)

    def read_pages(self, entry: ShardEntry) -> Iterator[KeyPage]:
        """Yield the keys of one shard. The file's SHA-256 and the number of keys are checked after the last one.

        Raises:
            DamagedBackup: the file does not match the manifest.
        """
        if not entry.file:
            return
        path = self.directory / entry.file
        keys = 0
        try:
            with open(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW), "rb") as file:
                hashed = _HashingReader(file)
                for lines in _read_lines(hashed):
                    page = decode_page(lines) if self.manifest.format > 1 else _decode_format_1(lines)
                    keys += len(page.values) + len(page.leased)
                    yield page
                hashed.read()
        except (OSError, EOFError, isal_zlib.error, ValueError) as error:  # type: ignore[misc]
            raise DamagedBackup(path, str(error)) from None
        if (hashed.sha256.hexdigest(), keys) != (entry.sha256, entry.keys):
            raise DamagedBackup(path, _WRONG_DIGEST)


class _NamedQuota(Quota, frozen=True, array_like=False):
    """A quota in the format of the manifest."""


class _NamedUser(User, frozen=True, array_like=False):
    """A user in the format of the users file."""

    rate: int = 0


def _decode_format_1(lines: bytes) -> KeyPage:
    """Decode lines of format 1. That format includes the leased keys of locks, which are recognized by name."""
    return KeyPage.of([parse_line(line) for line in lines.split(b"\n") if line.strip()])


def open_archive(directory: Path) -> Archive:
    """Open the backup in a directory; its shards are not read yet.

    Raises:
        CommandRefused: there is no complete backup, or its manifest is damaged or of a newer format.
    """
    path = directory / MANIFEST
    try:
        text = path.read_bytes()
    except FileNotFoundError:
        unfinished = directory.is_dir() and any(
            name.endswith(TEMPORARY_SUFFIX) or _FILE_NAME.fullmatch(name) for name in os.listdir(directory)
        )
        what = "an interrupted backup, without a manifest" if unfinished else "no backup"
        raise CommandRefused(f"{directory} contains {what}: use another directory") from None
    return Archive(directory, parse_manifest(text, path))


def parse_manifest(text: bytes, path: Path | str) -> Manifest:
    """Return the manifest in a file. Raises CommandRefused if it is damaged, or of a newer format."""
    try:
        fields = msgspec.json.decode(text)
        if isinstance(fields, dict) and isinstance(fields.get("format"), int) and fields["format"] > FORMAT:
            raise CommandRefused(
                f"{path} has format {fields['format']}, this version reads up to {FORMAT}: use a newer version"
            )
        manifest = msgspec.json.decode(text, type=Manifest)
    except msgspec.DecodeError as error:
        raise DamagedBackup(path, str(error)) from None
    except RecursionError:
        raise DamagedBackup(path, "nested too deeply") from None
    if _digest_of(fields) != manifest.digest:
        raise DamagedBackup(path, "its digest is wrong")
    for facts in manifest.shards:
        if facts.file and not _FILE_NAME.fullmatch(facts.file):
            raise DamagedBackup(path, f"it has the invalid file name {facts.file!r}")
    return manifest


class _HashingReader:
    """A file that hashes what is read from it."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.sha256 = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        content = self._file.read(size)
        self.sha256.update(content)
        return content

    def readinto(self, buffer: memoryview) -> int:
        content = self.read(len(buffer))
        buffer[: len(content)] = content
        return len(content)
