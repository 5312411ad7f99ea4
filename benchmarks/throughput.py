"""Compares the throughput of twisted-kv and other stores for puts, gets and other calls.

The exit status is 0 if every selected system ran completely, 1 if one did not, 130 or 143 after a signal.
"""

import json
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

import click

from benchmarks.peers.baselines import Echo, Fsync, Overwrite
from benchmarks.peers.etcd import Etcd, SecuredEtcd
from benchmarks.peers.measured_system import Missing, Peer
from benchmarks.peers.ours import Ours, OursWithPaxos
from benchmarks.peers.ours_by_grpc import OursByGrpc
from benchmarks.peers.ours_on_hosts import OursOnHosts, OursOnHostsByGrpc
from benchmarks.peers.pysyncobj import PySyncObj
from benchmarks.peers.redis import Redis
from benchmarks.shared import plot
from benchmarks.shared.child_processes import Children
from benchmarks.shared.command_line import Interrupted, counts, list_of
from benchmarks.shared.comparison_rows import DATA_ROWS, rows_of
from benchmarks.shared.machine import describe_machine
from benchmarks.shared.report import Report
from benchmarks.shared.rounds import Plan, Record, Run
from benchmarks.shared.sample_statistics import summarize_cells

PEERS: Final[dict[str, type[Peer]]] = {
    peer.name: peer
    for peer in (
        *(OursOnHosts, OursOnHostsByGrpc, SecuredEtcd, Ours, OursWithPaxos, OursByGrpc, Etcd),
        *(PySyncObj, Redis, Fsync, Overwrite, Echo),
    )
}


@click.command()
@click.option("--peers", default=",".join(PEERS), callback=list_of(PEERS), help="Systems, in the order of a round.")
@click.option(
    "--clients",
    default="1,64,256",
    callback=counts,
    help="Numbers of clients, one row each; the middle one again with a connection for each client.",
)
@click.option("--data-calls", is_flag=True, help="Transactions, scans, watches and locks in place of put and get.")
@click.option("--rounds", default=5, type=click.IntRange(1), help="In each, every system runs once, alone.")
@click.option("--seconds", default=5.0, type=click.FloatRange(0, min_open=True), help="Duration of each sample.")
@click.option("--warmup", default=1.0, type=click.FloatRange(0), help="Seconds before each sample.")
@click.option("--keys", default=100_000, type=click.IntRange(1), help="Number of stored keys.")
@click.option("--value", default=256, type=click.IntRange(1), help="Bytes of a value.")
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="Results; default: a new directory.")
@click.option("--keep", is_flag=True, help="Keep the servers' data.")
def command(
    peers: list[str],
    clients: list[int],
    data_calls: bool,
    rounds: int,
    seconds: float,
    warmup: float,
    keys: int,
    value: int,
    out: Path | None,
    keep: bool,
) -> int:
    """Compare twisted-kv with other stores, in one run on this machine. These systems can take part:

    \b
    hosts         three hosts with TLS and authentication; a put is on a majority's disks
    hosts-grpc    the same, with --etcd and the load of etcd
    secured-etcd  three etcd members with TLS and authentication; a put is on a majority's disks
    ours          three kv-group servers and a controller, without TLS like all of the following
    paxos         the same with --consensus paxos
    grpc          the same as ours, with --etcd and the load of etcd
    etcd          three members; a put is on a majority's disks
    pysyncobj     three replicas with a journal file; a put is in a majority's memory
    redis         one server with appendfsync always
    fsync         a process that appends and syncs, which is an upper bound
    fdatasync     the same, overwriting a file
    echo          one call of Perspective Broker that stores nothing, which is a bound for one put per call

    Results go to a directory: table.txt, table.md, results.json, plot.svg, plot.png, and the logs of all processes.
    """
    if data_calls and keys % 10_000:
        raise click.UsageError("--data-calls needs a multiple of 10,000 --keys")
    out = Path(tempfile.mkdtemp(prefix="twisted-kv-benchmark-")) if out is None else out.resolve()
    servers, logs = out / "servers", out / "logs"
    shutil.rmtree(servers, ignore_errors=True)
    for directory in (servers, logs):
        directory.mkdir(parents=True, exist_ok=True)
    chosen = [PEERS[name]() for name in peers if not data_calls or issubclass(PEERS[name], Ours | Etcd)]
    plan = Plan(DATA_ROWS if data_calls else tuple(rows_of(clients)), rounds, seconds, warmup, keys, value)
    record = Record()
    children = Children(logs)
    report = Report(plan, chosen, describe_machine(servers), record, time.strftime("%Y-%m-%d %H:%M"))
    status = 0
    try:
        Run(plan, chosen, servers, children, record, lambda line: click.echo(line, err=True)).run()
        status = 1 if record.reasons else 0
    except Interrupted as ended:
        status = 128 + ended.signum
        record.reasons.update(
            {peer.name: "the run was ended early" for peer in chosen if peer.name not in record.reasons}
        )
    finally:
        children.stop()
        if not keep:
            shutil.rmtree(servers, ignore_errors=True)
    write(report, out)
    return status


def write(report: Report, out: Path) -> None:
    """Write the files of a report, and print its text."""
    text, markdown = report.text(), report.markdown()
    try:
        titles = {peer.name: peer.title for peer in report.peers}
        plot.draw(
            summarize_cells(report.record.samples), report.plan.rows, titles, [out / "plot.svg", out / "plot.png"]
        )
    except Missing as missing:
        text += f"no plot: {missing}\n"
        markdown += f"- no plot: {missing}\n"
    (out / "table.txt").write_text(text)
    (out / "table.md").write_text(markdown)
    (out / "results.json").write_text(json.dumps(report.as_json(), indent=1) + "\n")
    click.echo(text)
    click.echo(f"results: {out}")
