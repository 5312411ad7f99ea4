"""Seeded bugs that the crash tests must find.

A plant replaces a piece of one module's source when it is imported, in this process only. The names of the plants say
what breaks.
"""

import importlib.util
import sys
from typing import Final, NamedTuple


class Plant(NamedTuple):
    """A replacement in the source of a module."""

    module: str
    old: str
    new: str


PLANTS: Final = {
    # Commits are not synced: a power failure loses acknowledged data (hazards 1, 16).
    "normal": Plant("twisted_kv.storage.sqlite_file", "wanted = _SYNCHRONOUS[synchronous]", "wanted = 1"),
    # A Ready is sent, applied and answered before it is saved (hazards 1, 16, 17).
    "early": Plant(
        "twisted_kv.replica.log.ready_loop",
        "            self._writer.save(ready)\n",
        "            self._on_saved(ready)\n"
        "            self._writer._disk.run(lambda: self._writer._store.save(ready))\n",
    ),
    # Installing a snapshot empties the log before the rows are durable (hazards 31, 33).
    "log-first": Plant(
        "twisted_kv.replica.log.snapshot_installation",
        "        await run(partial(checkpoint.commit, answer.index, answer.term))\n"
        "        await self._log_disk.run(partial(self._log_store.reset, answer.index, answer.term))\n",
        "        await self._log_disk.run(partial(self._log_store.reset, answer.index, answer.term))\n"
        "        await run(partial(checkpoint.commit, answer.index, answer.term))\n",
    ),
    # A member starts without the rows in its directory (hazard 19).
    "unread-rows": Plant(
        "twisted_kv.replica.log.loading",
        "        machine.load(some)\n",
        "        machine.load(())\n",
    ),
    # The names of a new directory's files are not synced before they are renamed (hazard 35).
    "unsynced-names": Plant(
        "twisted_kv.storage.directory",
        "            _write(file + UNFINISHED, empty_file(kind), durable)\n        _sync(path, durable)\n",
        "            _write(file + UNFINISHED, empty_file(kind), False)\n        _sync(path, durable)\n",
    ),
    # Every failed save counts as certainly not done (hazard 27).
    "definite": Plant(
        "twisted_kv.storage.sqlite_file",
        "            if self._is_full(error):\n                self.checkpoint_wal(",
        "            if isinstance(error, sqlite3.Error):\n"
        "                raise SaveRefused(str(error)) from error\n"
        "            if self._is_full(error):\n                self.checkpoint_wal(",
    ),
}


def plant(name: str) -> None:
    """Install a bug; its module must not have been imported yet."""
    module, old, new = PLANTS[name]
    assert module not in sys.modules, f"{module} is imported already"
    spec = importlib.util.find_spec(module)
    assert spec is not None and spec.origin is not None and spec.loader is not None
    with open(spec.origin, encoding="utf-8") as file:
        source = file.read()
    assert source.count(old) == 1, f"{name}: its text is found {source.count(old)} times in {module}"
    made = importlib.util.module_from_spec(spec)
    sys.modules[module] = made
    exec(compile(source.replace(old, new), spec.origin, "exec"), made.__dict__)
    parent, _, leaf = module.rpartition(".")
    setattr(sys.modules[parent], leaf, made)
