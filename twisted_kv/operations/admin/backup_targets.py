"""The locations of backups: a local directory, or object storage with an fsspec URL such as ``s3://bucket/kv``.

A backup is always written and read in a local directory. For object storage, a temporary directory is used, and its
files are uploaded after writing or downloaded before reading. The manifest is uploaded last and deleted first.

All functions block, and raise one of STORAGE_ERRORS if the storage fails. The storage libraries read their credentials
from the environment, and those values are removed from error messages.
"""

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from operator import call
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any, Final

from twisted.internet.defer import CancelledError
lazy from fsspec import url_to_fs

from twisted_kv.common.constants import MIB
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.atomic_file import replacing, sync_directory
from twisted_kv.storage.home_paths import expand_home

MANIFEST: Final = "manifest.json"
"""Duplicated from ``backup_directory``, whose imports the servers do not need."""
STORAGE_ERRORS: Final = (CommandRefused, OSError)
CLEANUP_SECONDS = 3.0
"""The time that a failed or interrupted upload gets to delete its files, since the storage may not respond."""
PART_BYTES: Final = 8 * MIB
PARTS_AT_ONCE: Final = 3
PARTS_MAX: Final = 10_000
"""S3's limit on the parts of one object."""
MOUNT_TABLES = ("/etc/fstab", "/proc/self/mounts")
"""What should be mounted, and what is."""
_URL: Final = re.compile(r"([a-z][a-z0-9+]+)://([^/]*)(.*)", re.DOTALL)
_LIKE_URL: Final = re.compile(r"\s*(s3a?|gs|gcs|az|abfs|sftp|file)(:|;|//)|[^/]*:[/\\]", re.IGNORECASE)
_NO_STORAGE: Final = ("memory", "local", "data", "http", "https")
"""Protocols of fsspec that accept a backup and keep nothing, or that users take for the address of a bucket."""
_OWN_FILE: Final = re.compile(
    r"(manifest\.json|users\.json|shard-[0-9]{4}\.jsonl\.gz)(\.new)?|shard-[0-9]{4}\.[-\w]+\.new"
)
_SECRET_VARIABLE: Final = re.compile("SECRET|KEY|TOKEN|PASSWORD|CONNECTION_STRING|^FSSPEC_", re.IGNORECASE)
_SECRET_CHARACTERS_MIN: Final = 6

Listing = dict[str, int | None]
"""Maps each name to the file's size, or to None for a folder."""
Interruptibly = Callable[[Callable[[], Any]], Any]
"""Calls a blocking function in a way that the user can interrupt, and returns its result."""


def parse_target(text: str) -> Target:
    """Return the target that a user has named. Nothing is contacted yet.

    An error does not repeat the text, which may contain a secret.
    """
    url = _URL.fullmatch(text)
    if (url is None and _LIKE_URL.match(text)) or (url and url[1] in _NO_STORAGE):
        raise CommandRefused(
            "this is not the URL of a storage for backups: write s3://BUCKET/FOLDER, in lower case and with two "
            "slashes, or begin the path of a directory with / or ./"
        )
    if url is None or url[1] == "file":
        try:
            return Target(expand_home(text.removeprefix("file://")))
        except ValueError as error:
            raise CommandRefused(str(error)) from None
    if ":" in url[2] or "?" in text or "::" in text:
        raise CommandRefused(
            "the URL of a backup is like s3://BUCKET/FOLDER, without a password, a port or options: put these into the "
            "environment, such as AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
        )
    if not url[2]:
        raise CommandRefused(f"{text} names no bucket: write {url[1]}://BUCKET/FOLDER")
    return (S3Target if url[1] in ("s3", "s3a") else ObjectTarget)(text.rstrip("/"))


def own_files(names: Iterable[str]) -> list[str]:
    """Return the names that belong to a backup, with the manifest first. Only these are ever deleted."""
    return sorted(filter(_OWN_FILE.fullmatch, names), key=lambda name: (name != MANIFEST, name))


class Target:
    """A local directory, which may not exist yet.

    Attributes:
        location: its path or URL.
    """

    def __init__(self, location: str) -> None:
        self.location = location

    def child(self, name: str) -> Target:
        """Return a subdirectory."""
        return type(self)(os.path.join(self.location, name))

    def listing(self) -> Listing | None:
        """Return the files and subdirectories, or None if the directory is not found.

        None does not prove that the directory is gone, so it must not be a reason to delete anything.
        """
        found: Listing = {}
        with suppress(FileNotFoundError):
            for entry in [*os.scandir(self.location)]:
                with suppress(FileNotFoundError):  # it was renamed or deleted meanwhile
                    found[entry.name] = None if entry.is_dir() else entry.stat().st_size
            return found
        return None

    def folders(self) -> list[str]:
        """Return the sorted names of the subdirectories, in a time that does not depend on what they contain."""
        return sorted([name for name, size in (self.listing() or {}).items() if size is None])

    def read(self, name: str) -> bytes | None:
        """Return the content of a small file; None if it is not found."""
        with suppress(FileNotFoundError):
            return Path(self.location, name).read_bytes()
        return None

    def write(self, name: str, content: bytes) -> None:
        """Write a small file."""
        Path(self.location, name).write_bytes(content)

    def store(self, name: str, content: bytes) -> None:
        """Write a private file atomically and durably. Missing folders in ``name`` are created, but not this one."""
        self.require_mount()
        for parent in reversed(Path(name).parents[:-1]):
            with suppress(FileExistsError):
                (folder := Path(self.location, parent)).mkdir(0o700)
                sync_directory(folder.parent)
        with replacing(Path(self.location, name), 0o600) as file:
            file.write(content)

    def delete(self, name: str) -> None:
        """Delete a file, if it exists."""
        Path(self.location, name).unlink(missing_ok=True)

    def delete_if_empty(self) -> None:
        """Delete the directory itself, if that is possible."""
        with suppress(OSError):
            os.rmdir(self.location)

    def abort_uploads(self, is_ours: Callable[[str], object]) -> None:
        """Delete the data of unfinished uploads, which listings do not show. A local directory has none.

        ``is_ours`` takes a path relative to this target, and returns whether that upload may be deleted.
        """

    @contextmanager
    def writing(self, interruptibly: Interruptibly = call) -> Iterator[Path]:
        """Yield a directory in which to write a backup. If the block succeeds, the backup is stored at this target."""
        yield Path(self.location)

    @contextmanager
    def reading(self) -> Iterator[Path]:
        """Yield a directory with the files of this target."""
        yield Path(self.location)

    def require_mount(self) -> None:
        """Raise CommandRefused if the directory is under a mount point that is in /etc/fstab but is not mounted."""
        try:
            wanted, mounted = map(_mount_points, MOUNT_TABLES)
        except OSError:
            return
        path = Path(os.path.realpath(self.location))
        for point in (path, *path.parents[:-1]):
            if point in mounted:
                return
            if point in wanted:
                raise CommandRefused(f"{point} is in {MOUNT_TABLES[0]}, but is not mounted: mount it")


def _mount_points(table: str) -> set[Path]:
    rows = [line.split() for line in os.fsdecode(Path(table).read_bytes()).splitlines()]
    points = [Path(row[1].replace(r"\040", " ")) for row in rows if row[1:] and not row[0].startswith("#")]
    return {point for point in points if point.is_absolute()}


class ObjectTarget(Target):
    """The objects whose names begin with a URL and a slash."""

    def listing(self) -> Listing | None:
        with self._storage() as (storage, path):
            storage.invalidate_cache()
            try:
                entries = storage.ls(path, detail=True)
            except FileNotFoundError:
                return None
        # Some tools mark a folder by an object with its own name.
        sizes = {each["name"].strip("/"): each["size"] if each["type"] == "file" else None for each in entries}
        return {name.rpartition("/")[2]: size for name, size in sizes.items() if name != path.strip("/")}

    def read(self, name: str) -> bytes | None:
        with self._storage() as (storage, path), suppress(FileNotFoundError):
            return bytes(storage.cat_file(f"{path}/{name}"))
        return None

    def write(self, name: str, content: bytes) -> None:
        with self._temporary_directory() as directory:
            (directory / name).write_bytes(content)
            self._put(directory / name)

    def store(self, name: str, content: bytes) -> None:
        folder, _, file = name.rpartition("/")
        self.child(folder).write(file, content)

    def delete(self, name: str) -> None:
        with self._storage() as (storage, path), suppress(FileNotFoundError):
            storage.rm_file(f"{path}/{name}")

    def delete_if_empty(self) -> None:
        # Some drivers would delete a folder with its content, or a bucket.
        with suppress(CommandRefused), self._storage() as (storage, path):
            storage.invalidate_cache()
            if "/" in path.strip("/") and storage.ls(path) == []:
                storage.rmdir(path)

    @contextmanager
    def writing(self, interruptibly: Interruptibly = call) -> Iterator[Path]:
        if interruptibly(lambda: self.listing() or self.read(MANIFEST) is not None):
            raise CommandRefused(f"{self.location} is not empty: use another folder")
        with self._temporary_directory() as directory:
            yield directory
            sizes = {file.name: file.stat().st_size for file in sorted(directory.iterdir()) if file.name != MANIFEST}
            try:
                interruptibly(lambda: self._upload(directory, sizes))
            except BaseException:
                cleaning = Thread(target=self._discard_upload, args=(sizes,), daemon=True)
                cleaning.start()
                cleaning.join(CLEANUP_SECONDS)
                raise
            # If this fails, the backup may still be complete and another host may rely on it, so it is not deleted.
            interruptibly(lambda: self._put(directory / MANIFEST))
            if interruptibly(lambda: self.read(MANIFEST)) != (directory / MANIFEST).read_bytes():
                raise self._not_kept()

    @contextmanager
    def reading(self) -> Iterator[Path]:
        files = own_files(self.listing() or ())
        with self._temporary_directory() as directory:
            # Without a manifest, the names alone tell the reader what is there.
            for name in files:
                (directory / name).touch(0o600)
                if MANIFEST in files:
                    with self._storage() as (storage, path):
                        storage.get_file(f"{path}/{name}", str(directory / name))
            yield directory

    def _upload(self, directory: Path, sizes: dict[str, int]) -> None:
        for name in sizes:
            self._put(directory / name)
        if (self.listing() or {}) != sizes:
            raise self._not_kept()

    def _put(self, file: Path, **options: int) -> None:
        with self._storage() as (storage, path):
            storage.put_file(str(file), f"{path}/{file.name}", **options)

    def _discard_upload(self, names: Iterable[str]) -> None:
        self.abort_uploads(_OWN_FILE.fullmatch)
        with suppress(CommandRefused):
            for name in (self.listing() or {}).keys() & names:
                self.delete(name)
            self.delete_if_empty()

    def _not_kept(self) -> CommandRefused:
        return CommandRefused(f"{self.location} does not contain the files that were uploaded: the backup failed")

    def _connect(self, **options: int) -> tuple[Any, str]:
        return url_to_fs(self.location, **options)  # type: ignore[no-any-return]

    @contextmanager
    def _storage(self) -> Iterator[tuple[Any, str]]:
        try:
            yield self._connect()
        except ImportError as error:
            is_s3 = isinstance(self, S3Target)
            advice = "python -m pip install 'twisted-kv[s3]'" if is_s3 else f"fsspec, and its driver ({error})"
            raise CommandRefused(f"{self.location} needs further packages: {advice}") from None
        except CancelledError:
            raise
        except Exception as error:  # each driver has its own errors
            raise CommandRefused(f"{self.location}: {without_secrets(str(error) or repr(error))}") from None

    @contextmanager
    def _temporary_directory(self) -> Iterator[Path]:
        """Yield a temporary directory. In errors from the block, its path is replaced by this target's location."""
        with TemporaryDirectory(prefix="twisted-kv-backup-") as directory:
            try:
                yield Path(directory)
            except CommandRefused as refusal:
                raise CommandRefused(str(refusal).replace(directory, self.location)) from None


class S3Target(ObjectTarget):
    """A folder in S3, or in a service that is compatible with it."""

    def listing(self) -> Listing | None:
        """List the objects directly, since s3fs treats every 404 as an empty folder, and lists emptied folders."""
        found: Listing = {}
        for prefix, page in self._list_objects():
            for each in page.get("Contents", ()):
                name, slash, _ = each["Key"].removeprefix(prefix).partition("/")
                if not each["Key"].endswith("/"):
                    found[name] = None if slash else each["Size"]
        return found or None

    def folders(self) -> list[str]:
        """Unlike a listing, this may include emptied folders."""
        return sorted(
            each["Prefix"].removeprefix(prefix).removesuffix("/")
            for prefix, page in self._list_objects(Delimiter="/")
            for each in page.get("CommonPrefixes", ())
        )

    def _list_objects(self, **options: str) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield each page of a listing, with the prefix of this folder's keys."""
        with self._storage() as (storage, path):
            where, following = self._bucket_and_prefix(path), dict[str, str]()
            while True:
                page = storage.call_s3("list_objects_v2", **where, **following, **options)
                if following and "IsTruncated" not in page:  # botocore makes such a page of an empty response
                    raise OSError("a page of the listing does not say whether it is the last, so a part may be missing")
                yield where["Prefix"], page
                if not page.get("IsTruncated"):
                    return
                following = {"ContinuationToken": page["NextContinuationToken"]}
                # One object proves that a subfolder exists, and an archive has tens of thousands for each day.
                last = "" if options or not page.get("Contents") else page["Contents"][-1]["Key"]
                name, slash, _ = last.removeprefix(where["Prefix"]).partition("/")
                if slash and not last.endswith("/"):
                    following = {"StartAfter": max(last, f"{where['Prefix']}{name}/~")}

    def delete_if_empty(self) -> None:
        """Do nothing, since an S3 folder disappears with its last object."""

    def abort_uploads(self, is_ours: Callable[[str], object]) -> None:
        """Abort unfinished multipart uploads. If they cannot be listed, only a lifecycle rule can delete them."""
        with suppress(CommandRefused), self._storage() as (storage, path):
            where = self._bucket_and_prefix(path)
            for each in storage.call_s3("list_multipart_uploads", **where).get("Uploads", ()):
                key, id = each["Key"], each["UploadId"]
                if key.startswith(where["Prefix"]) and is_ours(key.removeprefix(where["Prefix"])):
                    with suppress(OSError):
                        storage.call_s3("abort_multipart_upload", Bucket=where["Bucket"], Key=key, UploadId=id)

    def _bucket_and_prefix(self, path: str) -> dict[str, str]:
        bucket, _, prefix = f"{path}/".partition("/")
        return {"Bucket": bucket, "Prefix": prefix}

    def _put(self, file: Path, **options: int) -> None:
        part_bytes = max(PART_BYTES, file.stat().st_size // PARTS_MAX + 1)
        super()._put(file, chunksize=part_bytes, max_concurrency=PARTS_AT_ONCE)

    def _connect(self, **options: int) -> tuple[Any, str]:
        # botocore reads only the second variable, and by default sends checksums that several services reject.
        if region := os.environ.get("AWS_REGION"):
            os.environ["AWS_DEFAULT_REGION"] = region
        for name in ("AWS_REQUEST_CHECKSUM_CALCULATION", "AWS_RESPONSE_CHECKSUM_VALIDATION"):
            os.environ.setdefault(name, "when_required")
        return super()._connect(max_concurrency=1)  # then a download is written to its file as it arrives


def without_secrets(text: str) -> str:
    """Return a text without the values of the environment variables whose names suggest a secret."""
    values = [value for name, value in os.environ.items() if _SECRET_VARIABLE.search(name)]
    # An error may quote only a part of a value, or escape the end of its line.
    words = {word for value in values for word in re.split(r"[\s\"';,]+", value) if len(word) >= _SECRET_CHARACTERS_MIN}
    for word in sorted(words, key=len, reverse=True):
        text = text.replace(word, "***")
    return text
