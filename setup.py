"""Metadata stands in pyproject.toml; here is what it cannot say: the twistd plugin and the compiled modules.

With TWISTED_KV_COMPILED=1, mypyc compiles the modules on the path of every call. If that fails, for example without a C
compiler, the package is installed as pure Python, which does the same more slowly; pip shows the reason only with -v.
With TWISTED_KV_COMPILED=required the installation fails instead, and pip always shows the reason.
"""

import os
import re
import shutil
import sys
import sysconfig
from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.build import build
from setuptools.command.build_ext import build_ext

IS_REQUIRED = os.environ.get("TWISTED_KV_COMPILED") == "required"
IS_REQUESTED = IS_REQUIRED or os.environ.get("TWISTED_KV_COMPILED") == "1"
COMPILED = {
    "twisted_kv/client/batching": (
        "batcher group_client key_router load_shedding pending_calls read_batcher write_batcher"
    ),
    "twisted_kv/client/routing": "controller_list failed_attempts leader_client leader_monitor",
    "twisted_kv/common": "codec",
    "twisted_kv/common/scheduling": "callers deadlines fair_order twisted_internals",
    "twisted_kv/consensus": "core leadership progress quorum read_index roles state trailing",
    "twisted_kv/consensus/paxos": (
        "acceptor ballots dispatch election learner node progress promise proposer roles slots state"
    ),
    "twisted_kv/consensus/raft": "dispatch election log node progress replication roles snapshots state transfer",
    "twisted_kv/listeners/redis": "connection dispatch replies requests store",
    "twisted_kv/listeners/redis/commands": "table",
    "twisted_kv/listeners/redis/execution": "batches command_queue commits key_reader shard_reads view",
    "twisted_kv/replica": "stats",
    "twisted_kv/replica/handlers": "base group_base group_handlers group_writes write_checks",
    "twisted_kv/replica/log": "fair_queue late_answers log_writer peer_messages pending proposals ready_loop",
    "twisted_kv/state_machine": "key_shards operations parted_dict sessions",
    "twisted_kv/state_machine/group": "client_requests range_reads shard_group shard_moves",
    "twisted_kv/state_machine/keys": "key_order key_table records transaction_checks transaction_execution",
    "twisted_kv/state_machine/shards": "change_log content_hash shard shard_table",
    "twisted_kv/transport": "banana broker connection dispatcher fast_codec jelly",
}
"""Folder → modules. Others define message types, whose annotations msgspec reads, or are used rarely."""
TYPE_CHECKER = ["--follow-imports=silent", "--ignore-missing-imports", "--no-warn-unused-ignores"]
"""Only errors in the compiled modules count: the build has no optional libraries, such as those for TLS."""
LEAK_AND_REMEDY = ("PyObject_Str(CPyTagged_AsObject(n))", "PyObject_Str(CPyTagged_LongAsObject(n))")
"""The runtime of mypyc 2.4 never frees an int of more than 62 bits that was turned into text, such as the number of a
lease. The remedy borrows the reference. It is applied to the copy of the runtime in the folder of the build. mypyc 2.5
needs none, but mypy-zope 1.0.17 does not accept that version."""


def extensions():
    """Return the modules to compile; none if mypyc cannot translate them."""
    try:
        from mypyc.build import mypycify
    except ImportError:
        if "egg_info" not in sys.argv:  # with this command pip asks for the requirements, and then installs them
            warn("mypyc is not installed")
        return []
    files = [f"{folder}/{name}.py" for folder, names in COMPILED.items() for name in names.split()]
    try:
        modules = mypycify([*TYPE_CHECKER, *files], opt_level="3", debug_level="0", multi_file=True)
    except SystemExit:
        warn("mypyc reported the errors above")
        return []
    for source in [Path(name) for module in modules for name in module.sources if name.endswith("misc_ops.c")]:
        source.write_text(source.read_text(encoding="utf-8").replace(*LEAK_AND_REMEDY), encoding="utf-8")
    return modules


def description():
    """Return the README without its pictures and its links to other files, which a package index does not have."""
    text = re.sub(r"!\[[^]]*\]\([^):]*\)\n*", "", Path("README.md").read_text(encoding="utf-8"))
    text = re.sub(r"\[([^]]*)\]\([^):]*\)", r"\1", text)
    return f"{text}\nThe source archive has these pages in its folder `docs`.\n"


class CleanBuild(build):
    """Begins with an empty folder, because a wheel would also get the modules that an earlier build has left there."""

    def run(self):
        """Delete and build."""
        shutil.rmtree(Path(self.build_lib, "twisted_kv"), ignore_errors=True)
        super().run()


class OptionalBuild(build_ext):
    """Compiles all extensions or none."""

    def run(self):
        """Compile; after a failure leave nothing behind."""
        try:
            super().run()
        except Exception as error:
            warn(str(error))
            for extension in self.extensions:
                Path(self.build_lib, self.get_ext_filename(extension.name)).unlink(missing_ok=True)
            self.extensions = []


def warn(reason):
    """Say that the package will be pure Python, and make it so; end the installation if it must be compiled."""
    if IS_REQUIRED:
        raise SystemExit(f"twisted-kv cannot be compiled: {reason}")
    # Python would load what an earlier installation has compiled in the checkout, in place of the source.
    for folder, names in COMPILED.items():
        for name in names.split():
            Path(folder, name + sysconfig.get_config_var("EXT_SUFFIX")).unlink(missing_ok=True)
    sys.stderr.write(f"twisted-kv is not compiled, but installed as pure Python: {reason}\n")


setup(
    long_description=description(),
    long_description_content_type="text/markdown",
    # Keeps an editable install on a plain .pth, so that twistd finds twisted/plugins in the checkout.
    package_dir={"": "."},
    # twisted/plugins has no __init__.py and must not get one: it is merged into Twisted's own.
    packages=[*find_packages(include=["twisted_kv", "twisted_kv.*"]), "twisted.plugins"],
    package_data={
        "twisted_kv": ["py.typed"],
        "twisted_kv.django": ["templates/admin/twisted_kv/*"],
        "twisted_kv.web": ["console/*", "ready/*"],
        "twisted_kv.listeners.redis.lua": ["*.lua"],
    },
    ext_modules=extensions() if IS_REQUESTED else [],
    cmdclass={"build": CleanBuild, "build_ext": OptionalBuild},
    # The type checker needs what the package imports.
    setup_requires=["mypy[mypyc]>=2.4", "mypy-zope>=1.0.14", "twisted>=26.10", "msgspec>=0.23", "zlib-ng>=1.1"]
    if IS_REQUESTED
    else [],
)
