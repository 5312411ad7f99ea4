"""Runs all commands of the pages on maintenance and troubleshooting, on the local cluster of by-hand.md.

``…`` in an endpoint stands for this host. Steps that the pages describe only in text, such as editing a file, are in
``PREPARATIONS``.
"""

import json
import re
import shutil
from pathlib import Path
from textwrap import dedent

import pytest

from tests.docs.page_runner import DOCS, run_blocks, shell_blocks, with_free_ports, working_directory
from tests.support.manual_pages import page_text

PAGES = {name: page_text(name) for name in ("upgrade", "procedures", "backup", "losses", "repair")}
WALK = (DOCS / "controllers-and-groups" / "by-hand.md").read_text()

THIRD_GROUP = """
[groups.102]
hosts = ["here", "here", "here"]
port = 7301
"""
KEYS = """
twisted-kv put user:1 Ada
twisted-kv put user:2 Grace
head -c 300 /dev/urandom | twisted-kv put picture -
"""
PREPARATIONS = {
    "Add or remove a group": f"""{KEYS}
for node in 1 2 3; do start group-101-$node; done
twisted-kv --timeout 60 join 101=tls:127.0.0.1:7201,tls:127.0.0.1:7202,tls:127.0.0.1:7203
until twisted-kv hash; do sleep 1; done
""",
    # The situation 13 months after the installation: the certificates have expired, but not the authority. Instead of
    # setting the clock, this creates certificates with dates in the past.
    "Renew certificates": """
rm certs/*
python - <<'END'
from datetime import UTC, datetime, timedelta
from pathlib import Path
from twisted_kv.operations.admin.certs import HOSTS, Authority, parse_identities

authority = Authority(Path("certs"), "shop", 365, now=lambda: datetime.now(UTC) - timedelta(days=396))
servers = [f"{group}/{node}" for group in ("controller", "group/101", "group/102") for node in (1, 2, 3)]
for identity in parse_identities([*servers, "admin/alice"], "shop"):
    authority.issue(identity, HOSTS)
END
stop group-101-1
start group-101-1
if twisted-kv --timeout 5 get user:1 || twisted-kv certs --out certs --label shop controller/1; then exit 1; fi
""",
    "Take a backup": """
date() { echo 2026-11-22; }
twisted-kv certs --out certs --label shop node/1
twistd --pidfile run/node.pid --logfile run/node.log kv-node --data data/node --shards 16 \\
       --listen tcp:7401:interface=127.0.0.1 \\
       --tls-ca certs/ca.pem --tls-cert certs/node-1.pem --tls-key certs/node-1.key
""",
    "Move to a new cluster": "stop group-101-3\n",
}
"""Title of a section → commands to run before its first block."""
COMPARE = """
for one in 7001 7401; do twisted-kv --controller tls:127.0.0.1:$one hash | tail -n 1; done
"""


def sections(name: str) -> dict[str, list[str]]:
    """Return title → blocks, for the sections of a page that have blocks. Those of numbered steps are indented."""
    page = PAGES[name].replace("…", "127.0.0.1")
    page = re.sub(r"^ +```sh\n.*?```$", lambda block: dedent(block[0]), page, flags=re.DOTALL | re.MULTILINE)
    parts = re.split(r"^## (.+)$", page, flags=re.MULTILINE)[1:]
    found = {
        title: [block for block, _ in shell_blocks(text)] for title, text in zip(parts[::2], parts[1::2], strict=True)
    }
    return {title: blocks for title, blocks in found.items() if blocks}


PROCEDURES = {title: blocks for page in PAGES for title, blocks in sections(page).items()}
START_NEW = PROCEDURES["Replace a server"][0]
ON_ONE_CLUSTER = (
    "Add or remove a group",
    "Move a server with its data",
    "Renew certificates",
    "Replace the CA",
    "Take a backup",
    "Move to a new cluster",
)
"""The procedures that the first test runs, in this order."""
IN_OTHER_TESTS = (
    "Replace a server",
    "Change the number of servers",
    "A two-server group",
    "Add a spare",
    "Change all addresses",
    "A lost disk",
    "Recover a group",
    "Merge directories found after a recovery",
    "Recover the controllers",
    "Remove a group that belongs to another cluster",  # processes/test_processes_two_clusters.py
    "A damaged directory",  # operations/hosts/test_failing_servers.py
    "Quorum loss",  # operations/hosts/test_kv_host.py
    "Scheduled backups",  # operations/hosts/run_s3_backups.py
    "Restore a backup",  # operations/admin/test_restore_replace.py and operations/archive/test_past_state.py
)


def test_every_procedure_has_a_test() -> None:
    assert sorted(PROCEDURES) == sorted([*ON_ONE_CLUSTER, *IN_OTHER_TESTS])
    assert PREPARATIONS.keys() <= {*ON_ONE_CLUSTER}
    written = sum(text.count("```sh") for text in PAGES.values())
    assert sum(map(len, PROCEDURES.values())) == written


def confirmed_steps(title: str) -> str:
    """Return all steps of a procedure as one block, in which ``recover`` asks no question."""
    return "".join(PROCEDURES[title]).replace("twisted-kv recover", "twisted-kv recover --yes")


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_every_procedure_works(tmp_path: Path) -> None:
    certificates, description, start, join = [block for block, _ in shell_blocks(WALK)[:4]]
    blocks = [
        certificates.replace("group/101/", "group/102/{1,2,3} group/101/"),
        description.replace("\n[options]", f"{THIRD_GROUP}\n[options]"),
        start,
        join,
    ]
    for title in ON_ONE_CLUSTER:
        blocks.append(PREPARATIONS.get(title, "\n"))
        # The old cluster has no hosts here, and the new one is a kv-node.
        blocks += [
            block.replace("/var/lib/kv.old", "data/group-101-3").replace(
                "--data /var/lib/kv", "--controller tls:127.0.0.1:7401"
            )
            for block in PROCEDURES[title]
        ]
    blocks.append("start group-101-3\nuntil twisted-kv hash; do sleep 1; done\n")
    script = with_free_ports("\0".join([*blocks, COMPARE])).split("\0")
    with working_directory(tmp_path) as directory:
        outputs = run_blocks(script, directory)
    *_, hashes = outputs
    [expired] = [text for text in outputs if "controller/1 is there already, and ended on " in text]
    assert "certificate verify failed: the certificate of twisted-kv://shop/controller/" in expired
    restored, original = hashes.splitlines()
    assert restored == original and restored.startswith("3 keys, content ")


LOSE_SERVERS = """
twisted-kv put user:1 Ada
stop group-100-2
stop controller-3
rm -r data/group-100-2 data/controller-3
"""
WITHOUT_LOST_ONES = """
stop group-100-1
twisted-kv get user:1
twisted-kv put user:1 Grace
start group-100-1
until twisted-kv hash; do sleep 1; done
twisted-kv member list controller
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_lost_servers_are_replaced(tmp_path: Path) -> None:
    """Afterwards the group can lose another server."""
    blocks = [block for block, _ in shell_blocks(WALK)[:4]]
    script = with_free_ports("\0".join([*blocks, LOSE_SERVERS, *PROCEDURES["Replace a server"], WITHOUT_LOST_ONES]))
    with working_directory(tmp_path) as directory:
        *_, members, _, result = run_blocks(script.split("\0"), directory)
    assert rows_of_members(members, 3) == ["1", "3", "4"]
    assert "Ada" in result and [line[0] for line in result.splitlines()[-3:]] == ["1", "2", "4"]


def rows_of_members(output: str, count: int) -> list[str]:
    """Return the numbers of the voters in the last lines of an output."""
    rows = [line.split("\t") for line in output.splitlines()[-count:]]
    assert {kind for _, _, kind, *_ in rows} == {"voter"}
    return [node for node, *_ in rows]


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_a_group_grows_and_shrinks(tmp_path: Path) -> None:
    blocks = [block for block, _ in shell_blocks(WALK)[:4]]
    grow, shrink = PROCEDURES["Change the number of servers"]
    listed = "twisted-kv put a 1 # 7104 7105\ntwisted-kv member list 100\n"
    script = with_free_ports("\0".join([*blocks, START_NEW, grow, listed, shrink, listed]))
    with working_directory(tmp_path) as directory:
        *_, larger, _, smaller = run_blocks(script.split("\0"), directory)
    assert rows_of_members(larger, 5) == ["1", "2", "3", "4", "5"]
    assert rows_of_members(smaller, 3) == ["1", "2", "3"]


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_a_group_of_two_is_restarted_and_gets_a_spare(tmp_path: Path) -> None:
    blocks = [block for block, _ in shell_blocks(WALK)[:4]]
    pair, spare = PROCEDURES["A two-server group"], PROCEDURES["Add a spare"]
    lose = "stop group-100-1\ntwisted-kv --timeout 60 put a 1\ntwisted-kv status\n"
    script = with_free_ports("\0".join([*blocks, START_NEW, *pair, *spare, lose]))
    with working_directory(tmp_path) as directory:
        *_, added, status = run_blocks(script.split("\0"), directory)
    assert "with spares" in added and "\tspare" in added
    assert "WARNING: group 100 is degraded" in status and "cannot serve" not in status


LOSE_DISKS = """
twisted-kv put user:1 Ada
for server in group-100-2 controller-3; do
    stop $server
    rm -r data/$server
done
start controller-3
"""
VOTERS = """
for group in 100 controller; do
    until [ "$(twisted-kv member list $group | grep -c voter)" = 3 ]; do sleep 1; done
done
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_lost_disks_need_no_command_and_all_addresses_change(tmp_path: Path) -> None:
    """The second is possible although the log has the old addresses, since the voters have changed."""
    blocks = [block for block, _ in shell_blocks(WALK)[:4]]
    lost, [moved] = PROCEDURES["A lost disk"], PROCEDURES["Change all addresses"]
    read = "until twisted-kv hash; do sleep 1; done\ntwisted-kv get user:1\ntwisted-kv status\n"
    script = with_free_ports("\0".join([*blocks, LOSE_DISKS, *lost, VOTERS, moved, VOTERS, read]))
    with working_directory(tmp_path) as directory:
        *_, result = run_blocks(script.split("\0"), directory)
    assert "\nAda\n" in result and "127.0.0.1" not in result


NODE = """
twisted-kv certs --out certs --label shop node/1 admin/alice
twistd --pidfile run/node.pid --logfile run/node.log kv-node --data data/node --listen tcp:7301:interface=127.0.0.1 \\
       --tls-ca certs/ca.pem --tls-cert certs/node-1.pem --tls-key certs/node-1.key
twisted-kv --timeout 60 --controller tls:127.0.0.1:7301 put user:1 Ada
"""
GROW = """
twisted-kv init --force cluster.toml
twisted-kv certs --out certs --label shop --host 127.0.0.1 controller/{1,2,3} group/1/{1,2,3}
sed -i '/^peer/c peer = ["1=tls:127.0.0.1:7301"]' here/controller-1.toml
sed -i '/^peer/c peer = ["1=tls:127.0.0.1:7101"]' here/group-1-1.toml
sed -i '/^peer/c join = true' here/{controller,group-1}-{2,3}.toml
stop node
mkdir -p data
mv data/node/controller data/controller-1 && start controller-1
mv data/node/group data/group-1-1 && start group-1-1
export TWISTED_KV_CONTROLLERS=tls:127.0.0.1:7301
twisted-kv --timeout 60 readdress 1=tls:127.0.0.1:7101
for node in 2 3; do
    start controller-$node
    start group-1-$node
    twisted-kv member add controller $node=tls:127.0.0.1:$((7300 + node))
    twisted-kv member add 1 $node=tls:127.0.0.1:$((7100 + node))
done
sed -i '/^peer/c join = true' here/{controller,group-1}-1.toml
"""
"""The manual now lets a host take over a kv-node, but these steps of an earlier manual must keep working."""
WITHOUT_THE_FIRST = """
stop controller-1
stop group-1-1
export TWISTED_KV_CONTROLLERS=tls:127.0.0.1:7302,tls:127.0.0.1:7303
twisted-kv get user:1
twisted-kv put user:1 Grace
rm -r data/controller-1 data/group-1-1
start controller-1
start group-1-1
until twisted-kv hash; do sleep 1; done
until [ "$(twisted-kv member list controller | grep -c voter)" = 3 ]; do sleep 1; done
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_a_single_process_grows_to_a_cluster(tmp_path: Path) -> None:
    """Afterwards it works without the servers that took the place of the process, and these can lose their disks."""
    _, description, start, join = [block for block, _ in shell_blocks(WALK)[:4]]
    description = re.sub(r"\[groups.101\].*?\n\n", "", description, flags=re.DOTALL).partition("twisted-kv init")[0]
    description = description.replace("7001", "7301").replace("[groups.100]", "[groups.1]")
    functions, login = start.partition("for node")[0], join.partition("twisted-kv")[0]
    assert "stop()" in functions and "TWISTED_KV_TLS_KEY" in login
    blocks = [functions, login, NODE, description, GROW, WITHOUT_THE_FIRST]
    with working_directory(tmp_path) as directory:
        outputs = run_blocks(with_free_ports("\0".join(blocks)).split("\0"), directory)
    assert "Ada" in outputs[-1]


LOSE_A_MAJORITY = """
twisted-kv put user:1 Ada
twisted-kv put user:2 Grace
until twisted-kv hash; do sleep 1; done
for node in 2 1; do
    kill -KILL "$(cat run/group-100-$node.pid)"
    mv data/group-100-$node lost-$node
done
"""
FIND_THE_LOST_ONES = """
twisted-kv put user:2 Alan
twisted-kv put user:3 Barbara
for node in 1 2; do mv lost-$node data/group-100-$node; done
"""
SHOW = """
twisted-kv status --json
twisted-kv scan user: --json
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_a_group_is_recovered(tmp_path: Path) -> None:
    """And again, from the directories that seemed to be lost."""
    blocks = [block for block, _ in shell_blocks(WALK)[:4]]
    first = confirmed_steps("Recover a group")
    second = confirmed_steps("Merge directories found after a recovery")
    script = with_free_ports("\0".join([*blocks, LOSE_A_MAJORITY, first, SHOW, FIND_THE_LOST_ONES, second, SHOW]))
    with working_directory(tmp_path) as directory:
        *_, recovered, shown, _, _, shown_again = run_blocks(script.split("\0"), directory)
    assert "Lost: nodes 1, 2 of group 100." in recovered
    for output, number, names in ((shown, 2, ["Ada", "Grace"]), (shown_again, 3, ["Ada", "Grace", "Barbara"])):
        status, *entries = [json.loads(line) for line in output.splitlines()]
        assert status["config"]["num"] == number and "ahead" not in status
        assert [entry["value"] for entry in entries] == names


LOSE_TWO_CONTROLLERS = """
twisted-kv put user:1 Ada
until [ "$(twisted-kv member list controller --json | grep -o '"behind": 0' | wc -l)" = 3 ]; do sleep 1; done
for node in 2 1; do
    kill -KILL "$(cat run/controller-$node.pid)"
    rm -r data/controller-$node
done
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_the_controllers_are_recovered(tmp_path: Path) -> None:
    """Afterwards a new client finds the keys."""
    blocks = [block for block, _ in shell_blocks(WALK)[:4]]
    steps = confirmed_steps("Recover the controllers")
    script = with_free_ports("\0".join([*blocks, LOSE_TWO_CONTROLLERS, steps, "twisted-kv get user:1\n"]))
    with working_directory(tmp_path) as directory:
        *_, recovered, value = run_blocks(script.split("\0"), directory)
    assert "Lost: nodes 1, 2 of the controllers." in recovered
    assert "configuration 1, 1 group," in recovered and "which the controllers have lost" not in recovered
    assert value.endswith("Ada\n")
