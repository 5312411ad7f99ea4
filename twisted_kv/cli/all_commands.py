"""The root command ``cli`` with all its commands, and the function that runs it."""

from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.commands import archiving as archiving
from twisted_kv.cli.commands import backups as backups
from twisted_kv.cli.commands import changes as changes
from twisted_kv.cli.commands import coordination as coordination
from twisted_kv.cli.commands import data as data
from twisted_kv.cli.commands import groups as groups
from twisted_kv.cli.commands import hosts as hosts
from twisted_kv.cli.commands import init as init
from twisted_kv.cli.commands import jobs as jobs
from twisted_kv.cli.commands import members as members
from twisted_kv.cli.commands import probe as probe
from twisted_kv.cli.commands import queues as queues
from twisted_kv.cli.commands import quotas as quotas
from twisted_kv.cli.commands import recover as recover
from twisted_kv.cli.commands import replicas as replicas
from twisted_kv.cli.commands import security as security
from twisted_kv.cli.commands import status as status
from twisted_kv.cli.commands import support as support
from twisted_kv.cli.commands import testing as testing
from twisted_kv.cli.commands import topics as topics
from twisted_kv.cli.commands import usage as usage
from twisted_kv.cli.main import main

__all__ = ["cli", "main"]
