"""Runs "On three machines" of docs/controllers-and-groups/by-hand.md, with a directory for each machine."""

import os
import re
import shutil
from pathlib import Path

import pytest

from tests.docs.page_runner import DOCS, run_blocks, shell_blocks, with_free_ports, working_directory

PAGE = (DOCS / "controllers-and-groups" / "by-hand.md").read_text()
HOSTS = ("alpha", "beta", "gamma")
STAND_INS = """
scp() { cp -rp "$2" "home-${3%:*}"; }
python3() { :; }
pip() { :; }
systemd-sysusers() { :; }
systemctl() {
    [ "$1" = enable ] || return 0
    name=${3#*@}
    twistd --pidfile "run/$name.pid" --logfile "run/$name.log" "${3%@*}" --config "etc-$host/twisted-kv/$name.toml"
}
mkdir run etc-alpha etc-beta etc-gamma
"""
"""For what only three machines have. The hosts are addresses of loopback, and have a directory each."""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the page is for bash")
def test_the_cluster_on_three_hosts_runs(tmp_path: Path) -> None:
    """Each file is readable for the servers of its host, and for nobody else."""
    section = PAGE.partition("## On three machines")[2].partition("\n## ")[0]
    [options] = re.findall(r"^```toml\n\[options\]\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)
    example, prepare, install, join = [block for block, _ in shell_blocks(section)]
    options = options.replace("/etc/", "etc-{host}/")
    edit = f"""
cat > options <<'END'
{options}END
sed -i -e 's/10[.]0[.]0[.]/127.0.0./; s/70[0]1/7001/; s/71[0]1/7101/; s/72[0]1/7201/; s#/var/lib#data#' cluster.toml
sed -i -e '/^insecure/r options' -e '/^insecure/d' cluster.toml
"""
    owner = "-m 640 -g root" if os.geteuid() == 0 else "-m 600"
    for old, new in (("-m 640 -g twisted-kv", owner), ("/opt/twisted-kv/bin/python -m ", "")):
        assert old in install
        install = install.replace(old, new)
    install = re.sub(r"^(.* docs/deploy/systemd/|/opt/).*\n", "", install, flags=re.MULTILINE)
    installed = [
        f"host={host}\n" + install.replace("/etc/", f"etc-{host}/").replace("~/twisted-kv-files", f"home-root@{host}")
        for host in HOSTS
    ]
    script = with_free_ports("\0".join([STAND_INS, example, edit, prepare, *installed, join])).replace(
        "10.0.0.", "127.0.0."
    )
    with working_directory(tmp_path) as directory:
        *_, joined = run_blocks(script.split("\0"), directory)
        modes = {path.stat().st_mode & 0o777 for path in directory.glob("etc-*/twisted-kv/*")}
    assert joined.count(" leader") == 3 + 1 and joined.count(" yes\n") == 9 and "unreachable" not in joined
    assert joined.count("(leader)") == 3, "the list of the hosts shows each leader again"
    found = re.findall(r"^group 10[01]: 64 shards .* at (.*)$", joined, re.MULTILINE)
    assert [endpoints.count("127.0.0.") for endpoints in found] == [3, 3]
    assert modes == {0o640 if os.geteuid() == 0 else 0o600}
