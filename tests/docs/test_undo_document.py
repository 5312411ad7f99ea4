"""Follows docs/operate/undo.md in a simulated cluster: a script damages 2,500 accounts while transfers continue."""

import json
import re
import shlex
from datetime import datetime
from pathlib import Path
from random import Random
from textwrap import indent

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults

from tests.docs.page_runner import shell_blocks
from tests.support.archive_commands import Commands
from tests.support.archived_cluster import archived_cluster
from tests.support.manual_pages import page_text

PAGE = page_text("undo")
MISTAKE_AT = datetime.fromisoformat("2027-01-15T08:14:04.1Z").timestamp()
ACCOUNTS = {f"account/{number:04}": {"balance": 100, "email": f"{number}@example.org"} for number in range(2500)}


def shape_of(line):
    return re.sub(r"[0-9]+", "0", " ".join(line.split()))


class Bank:
    """Transfers money until it is stopped. ``expected`` has the accounts after all acknowledged transfers."""

    def __init__(self, kv):
        self._cluster, self._clerk, self._random = kv.cluster, kv.clerk_of("bank"), Random(1)
        self.expected = {key: dict(account) for key, account in ACCOUNTS.items()}
        self.is_open = True

    async def run(self):
        while self.is_open:
            amounts = dict(zip(self._random.sample([*ACCOUNTS], 2), (-7, 7), strict=True))

            async def transfer(tx, amounts=amounts):
                for key, amount in amounts.items():
                    account = json.loads(await tx.get(key))
                    tx.put(key, json.dumps(account | {"balance": account["balance"] + amount}))

            await self._clerk.transaction(transfer)
            for key, amount in amounts.items():
                self.expected[key]["balance"] += amount
            await self._cluster.sleep(0.2)


async def bad_script(clerk):
    def blank(text):
        return json.dumps(json.loads(text) | {"email": ""})

    await gatherResults([ensureDeferred(clerk.update(key, blank)) for key in ACCOUNTS])


@pytest.mark.long
def test_the_accounts_are_repaired_and_no_transfer_is_lost(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("builtins.input", lambda: "undo")
    with archived_cluster(tmp_path / "backups") as archived:
        cluster = archived.cluster
        archived.offset += MISTAKE_AT - 20 - archived.now()
        cluster.run(cluster.clerk().put_many({key: json.dumps(account) for key, account in ACCOUNTS.items()}))
        kv = Commands(archived, monkeypatch, capfd)
        script, bank = kv.clerk_of("script"), Bank(kv)
        transfers = cluster.start(bank.run)
        cluster.pass_time(MISTAKE_AT - archived.now())
        cluster.run(bad_script(script))
        cluster.pass_time(8)

        left = set()
        for commands, shown in shell_blocks(PAGE):
            for line in commands.replace("s3://backups/kv", "backups").splitlines():
                command, _, file = line.partition(" > ")
                printed = kv(*shlex.split(command)[1:]).out
                assert {*map(shape_of, shown.splitlines())} <= {*map(shape_of, printed.splitlines())}
                left.update(re.findall(r"^left '(.+)'", printed, re.MULTILINE))
                if file:
                    Path(file).write_text(printed)
        assert 0 < len(left) < 250
        assert {key for key, text in kv.items().items() if not json.loads(text)["email"]} == left

        [repair], names = re.findall(r"^```python\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE), {}
        exec(f"async def repair(clerk):\n{indent(repair, '    ')}", names)
        cluster.run(names["repair"](kv.clerk))
        bank.is_open = False
        cluster.run(transfers)
        assert {key: json.loads(text) for key, text in kv.items().items()} == bank.expected != ACCOUNTS
