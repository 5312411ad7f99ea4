"""Imitates the calls of s3fs that S3Target makes, on a bucket in memory."""

from pathlib import Path

import msgspec

from twisted_kv.operations.admin.backup_directory import MANIFEST, ShardEntry, make_manifest
from twisted_kv.operations.admin.backup_targets import ObjectTarget, parse_target

FOLDER = "s3://bucket/kv"
CLUSTER = "c0ffee0123456789"


class FakeS3:
    """Attributes:
    objects: key → content.
    uploads: id → key, of the multipart uploads that were neither completed nor aborted.
    options: of the last connection and of the last upload.
    """

    def __init__(self, monkeypatch):
        self.objects, self.uploads, self.options = {}, {}, {}
        self.folder = parse_target(FOLDER)
        for name in ("AWS_REGION", "AWS_DEFAULT_REGION"):
            monkeypatch.setenv(name, "")
        for name in ("AWS_REQUEST_CHECKSUM_CALCULATION", "AWS_RESPONSE_CHECKSUM_VALIDATION"):
            monkeypatch.setenv(name, "")  # so that it is restored
            monkeypatch.delenv(name)
        monkeypatch.setattr(ObjectTarget, "_connect", lambda target, **_: (self, target.location.partition("://")[2]))

    def answer(self, kind, key, execute):
        """Execute one request. Tests replace this to let it fail."""
        return execute()

    def call_s3(
        self, method, Bucket, Prefix="", ContinuationToken="", Key="", UploadId="", Delimiter="", StartAfter=""
    ):
        def folders():
            parts = [key.removeprefix(Prefix).partition("/") for key in self.objects if key.startswith(Prefix)]
            names = {name for name, slash, _ in parts if slash}
            return {"CommonPrefixes": [{"Prefix": f"{Prefix}{name}/"} for name in names], "IsTruncated": False}

        def objects():
            after = ContinuationToken or StartAfter
            keys = sorted(key for key in self.objects if key.startswith(Prefix) and key > after)
            found = [{"Key": key, "Size": len(self.objects[key])} for key in keys[:7]]
            return {"Contents": found, "IsTruncated": len(keys) > 7, "NextContinuationToken": keys[:7] and keys[:7][-1]}

        def uploads():
            return {"Uploads": [{"Key": key, "UploadId": id} for id, key in self.uploads.items()]}

        if method == "abort_multipart_upload":
            return self.answer("abort", Key, lambda: self.uploads.pop(UploadId, None))
        if Delimiter:
            return self.answer("list", Prefix, folders)
        return self.answer("list", Prefix, objects if method == "list_objects_v2" else uploads)

    def cat_file(self, path):
        def read():
            if key_of(path) not in self.objects:
                raise FileNotFoundError(path)
            return self.objects[key_of(path)]

        return self.answer("get", key_of(path), read)

    def get_file(self, path, local):
        Path(local).write_bytes(self.cat_file(path))

    def put_file(self, local, path, **options):
        content, self.options = Path(local).read_bytes(), options
        self.answer("put", key_of(path), lambda: self.objects.update({key_of(path): content}))

    def rm_file(self, path):
        self.answer("delete", key_of(path), lambda: self.objects.pop(key_of(path), None))


def key_of(location):
    return location.partition("bucket/")[2]


def write_backup(directory, revisions, index=0, cluster=CLUSTER, begun="2026-01-01T00:00:00Z"):
    """Write a backup with these revisions of its shards. Only its manifest is real. Return name → content."""
    files = {f"shard-{shard:04}.jsonl.gz": b"%d keys" % revision for shard, revision in enumerate(revisions)}
    shards = [
        ShardEntry(shard, 1, 1, index, 1, 1, 1, "0", name, len(content), "", revision=revisions[shard])
        for shard, (name, content) in enumerate(files.items())
    ]
    files[MANIFEST] = msgspec.json.encode(make_manifest(begun, begun, cluster, {}, shards).stored_fields())
    directory.mkdir(exist_ok=True)
    for name, content in files.items():
        (directory / name).write_bytes(content)
    return files
