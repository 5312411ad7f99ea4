"""``restore --users`` waits until the servers know the users."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import succeed

from tests.operations.admin.test_complete_backups import VERIFIER, small_cluster
from tests.operations.admin.test_restore import take_backup
from twisted_kv.cli.commands import backups
from twisted_kv.operations.admin.restore_marks import find_marks


@pytest.mark.slow
@pytest.mark.parametrize("is_confirmed", [True, False])
def test_a_restore_waits_for_the_servers_after_its_last_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], is_confirmed: bool
) -> None:
    """The restored users may replace the one that runs the command, who could then no longer delete the marks."""
    with small_cluster() as old:
        old.run(old.controller_clerk().set_user("shop", reads=[""], verifier=VERIFIER))
        old.run(old.clerk().put("key", "value"))
        old.settle()
        archive = take_backup(old, tmp_path / "backup")
    with small_cluster(2) as new:
        clerk, admin, seen = new.clerk(), new.controller_clerk(), []

        async def wait_for_servers(*_: object) -> bool:
            seen.append(([*(await admin.users()).by_name], await find_marks(clerk, 5)))
            return is_confirmed

        monkeypatch.setattr(backups, "wait_for_servers", wait_for_servers)
        monkeypatch.setattr(backups, "_admin_of", lambda _: admin)
        monkeypatch.setattr(backups, "call_interruptibly", lambda function, *arguments: function(*arguments))
        network = new.hub.at(new._world.host("administrator"))
        network.ask = lambda *_, timeout: succeed(0.0)
        clients: Any = SimpleNamespace(clerk=clerk, admin=admin, reactor=new.clock, network=network)
        options: Any = SimpleNamespace(timeout_seconds=5, as_json=False)
        command = backups._Restore(archive, "overwrite", {}, (), (), archive.read_users(), None, True, None, options)
        assert new.run(command.write(clients)) == 0
    assert seen == [(["shop"], {})]
    assert ("may not know the restored users" in capfd.readouterr().err) != is_confirmed
