"""The root command ``cli`` with all its commands, and the function that runs it."""

from __future__ import annotations

# Imported in the order of the help.
from twisted_kv.cli.commands import data as data  # isort: skip
from twisted_kv.cli.commands import backups as backups  # isort: skip
from twisted_kv.cli.commands import coordination as coordination  # isort: skip
from twisted_kv.cli.commands import jobs as jobs  # isort: skip
from twisted_kv.cli.commands import groups as groups  # isort: skip
from twisted_kv.cli.commands import members as members  # isort: skip
from twisted_kv.cli.commands import recover as recover  # isort: skip
from twisted_kv.cli.commands import security as security  # isort: skip
from twisted_kv.cli.commands import init as init  # isort: skip
from twisted_kv.cli.commands import status as status  # isort: skip
from twisted_kv.cli.commands import probe as probe  # isort: skip
from twisted_kv.cli.commands import replicas as replicas  # isort: skip
from twisted_kv.cli.commands import testing as testing  # isort: skip
from twisted_kv.cli.commands import support as support  # isort: skip
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.main import main

__all__ = ["cli", "main"]
