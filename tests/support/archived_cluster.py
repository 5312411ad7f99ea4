"""A simulated cluster with an archiver, and a folder of backups to which it writes."""

from contextlib import contextmanager
from datetime import UTC, datetime
from random import Random

from twisted.internet.defer import CancelledError, ensureDeferred, maybeDeferred

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import ArchiveWriter, open_archive
from twisted_kv.operations.admin.backup_folders import ScheduledBackup
from twisted_kv.operations.admin.backup_targets import Target
from twisted_kv.operations.admin.change_feed import ChangeFeed
from twisted_kv.operations.admin.cluster_time import time_text
from twisted_kv.operations.archive.archiver import Archiver, end_lines
from twisted_kv.operations.archive.ranges import changes_until, find_ranges

EPOCH = 1_800_000_000


class ArchivedCluster:
    """``now`` is the cluster's Unix time. While ``storage_error`` is set, the archiver cannot use the folder."""

    def __init__(self, cluster, path):
        path.mkdir(exist_ok=True)
        self.cluster, self.folder, self.storage_error = cluster, Target(str(path)), None
        self.network = cluster.plain_clerk("archiver").router.network
        self._random, self._running, self.offset = Random(1), {}, EPOCH

    def now(self):
        return self.offset + self.cluster.clock.seconds()

    def make_feed(self):
        return ChangeFeed(self.network, self.cluster.clock, self._random, self.cluster.endpoints_of(0), self.now)

    def _run_blocking(self, work):
        def run():
            if self.storage_error:
                raise self.storage_error
            return work()

        return maybeDeferred(run)

    def start_archiver(self):
        """Start an archiver, and wait until it has a line."""
        archiver = Archiver(self.make_feed, self.folder, self.cluster.clock, self._random, self.now, self._run_blocking)
        self._running[archiver] = ensureDeferred(archiver.run())
        self.wait_until(lambda: archiver.state.line)
        return archiver

    def stop_archiver(self, archiver):
        failures = []
        self._running.pop(archiver).addErrback(failures.append).cancel()
        failures[0].trap(CancelledError)

    def stop_archivers(self):
        for archiver in [*self._running]:
            self.stop_archiver(archiver)

    def end_line(self, archiver):
        """Make the groups stop keeping changes for an archiver that has stopped."""
        self.cluster.run(end_lines(self.make_feed(), [archiver.state.line], self.cluster.clock, 10))

    def wait_until(self, is_done, seconds=60):
        assert self.cluster.pass_until(lambda: bool(is_done()), seconds)

    async def back_up(self):
        """Add a full backup to the folder, and return its manifest."""
        cluster = self.cluster.leading_member(100).machine.cluster
        target = ScheduledBackup(self.folder, cluster, datetime.fromtimestamp(self.now(), UTC)).target
        with target.writing() as directory:
            parts = self.network, self.cluster.clock, self._random, self.cluster.endpoints_of(0)
            backup = Backup(*parts, ArchiveWriter(directory), 10.0, lambda *_: None, True, self.now)
            return await backup.take(lambda: time_text(self.now()))

    def flush(self, archiver):
        """Wait until everything that has happened so far is in the folder."""
        now = self.now()
        self.wait_until(lambda: (archiver.state.until or 0) > now)

    def values_at(self, time, base=None):
        """Return all keys and values as of a time in the last range."""
        found = find_ranges(self.folder)[-1]
        base = base or found.base_for(time)
        with base.backup.target.reading() as directory:
            archive = open_archive(directory)
            values = {each.key: each.value for shard in archive.manifest.shards for each in archive.read_shard(shard)}
        for segment in changes_until(found.line, base, time):
            for change in segment.changes:
                assert values.get(change.key) == change.old, change
                values[change.key] = change.new
        return {key: value for key, value in values.items() if value is not None}


@contextmanager
def archived_cluster(path, **options):
    with InspectedCluster(**{"seed": 1, "groups": 2, "members": 3, "controllers": 1, "shards": 8} | options) as cluster:
        cluster.pass_time(1)  # until the groups have raised their feature level
        archived = ArchivedCluster(cluster, path)
        try:
            yield archived
        finally:
            archived.stop_archivers()
