"""The public test kit, as described in docs/programming/testing.md."""

import asyncio
import os
import re
import subprocess
import sys
from annotationlib import Format
from collections.abc import Callable
from inspect import signature
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred, fail, succeed

import twisted_kv.asyncio
from twisted_kv import testing
from twisted_kv.client.calls.transactions import Append, Put
from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import KVError, Unavailable, WrongType
from twisted_kv.state_machine.operations import OPERATION_NAMES
from twisted_kv.testing import Misused, SimulatedCluster, Stuck, TransactionHistory

PAGE = Path(__file__).parents[2] / "docs" / "programming" / "testing.md"
REFERENCE = (Path(__file__).parents[2] / "docs" / "reference" / "autodoc.inc").read_text()


@pytest.fixture(scope="module")
def shared() -> Any:
    with SimulatedCluster(groups=1, controllers=1) as cluster:
        yield cluster


@pytest.mark.slow
def test_the_example_in_the_document_runs() -> None:
    names: dict[str, Any] = {}
    for example in re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE):
        exec(compile(example, str(PAGE), "exec"), names)
    names["test_one_guest_per_seat"]()


def test_no_reader_sees_half_a_transaction() -> None:
    history = TransactionHistory()

    async def write(clerk: Any) -> None:
        for item in "abcde":
            with history.transaction("writer") as recorded:
                recorded.appends("left", item)
                recorded.appends("right", item)
                await clerk.transact(then=[Append("left", item), Append("right", item)])

    async def read(clerk: Any) -> None:
        for _ in range(10):
            with history.transaction("reader") as recorded:
                found = await clerk.get_many(["left", "right"], atomic=True)
                recorded.read("left", found.get("left", ""))
                recorded.read("right", found.get("right", ""))

    with SimulatedCluster(seed=1) as cluster:
        writing = cluster.start(write(cluster.clerk()))
        cluster.run(read(cluster.clerk()))
        cluster.run(writing)
    history.check()


@pytest.mark.process
def test_the_fixture_in_the_document_starts_a_store(tmp_path: Path) -> None:
    """All examples of the page are one test module."""
    examples = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    (tmp_path / "test_page.py").write_text("\n".join(examples))
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--rootdir", ".", "-c", os.devnull]
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    environment.pop("PYTEST_ADDOPTS", None)
    command.append("test_page.py")
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "2 passed" in ended.stdout, ended.stdout + ended.stderr


def test_every_public_name_is_in_the_reference() -> None:
    """docs/reference/autodoc.inc lists all members that have a docstring."""
    for kind, brackets in ((testing.SimulatedCluster, ""), (testing.RecordedHistory, "()")):
        assert f".. autoclass:: twisted_kv.testing.{kind.__name__}{brackets}\n   :members:\n" in REFERENCE
        for name, member in vars(kind).items():
            if not name.startswith("_") and name not in ("record", "clerks"):
                assert member.__doc__ or re.search(rf"^ +{name}[,:]", kind.__doc__ or "", re.MULTILINE), name


def test_every_call_of_a_clerk_is_recorded(shared: SimulatedCluster) -> None:
    clerk, before = shared.clerk(), len(shared.history)
    assert isinstance(clerk, Clerk)
    assert shared.run(clerk.put("k", "v")) is None
    assert shared.run(clerk.append("k", "w")) is None
    assert shared.run(clerk.get("k")) == "vw"
    assert shared.run(clerk.put_hash("k", "x")) == "vw"
    assert shared.run(clerk.delete("k")) is True
    assert shared.run(clerk.get("k")) == ""
    assert shared.run(clerk.get("k", 5)) == 5
    assert shared.run(clerk.put("raw", b"\xff")) is None
    assert shared.run(clerk.get("raw")) == b"\xff"
    assert len(shared.history) == before + 9
    assert [call.verb for call in shared.history.calls][-2:] == ["put", "get"]
    shared.history.check(least=9)
    assert shared.run(clerk.configuration()).num == 1


def arguments_for(call: Callable[..., Any], key: str) -> dict[str, Any]:
    """Return arguments with which a call of a Clerk changes this key, if it changes any."""

    async def put_in_transaction(tx: Any) -> None:
        tx.put(key, "6")

    by_type = {
        "str": key,
        "str | None": None,
        "int": 1,
        "Any": int,
        "TypeForm[T]": int,
        "Seconds": 60.0,
        "Seconds | None": 60.0,
        "Value": "2",
        "Callable[[Any], Value | None]": lambda old: "3",
        "Sequence[AnyStep | Enqueue]": (Put(key, "4"),),
        "Mapping[str, Value]": {key: "5"},
        "Iterable[str]": [key],
        "Sequence[str]": [key],
        "TxFunction[T]": put_in_transaction,
    }
    parameters = list(signature(call, annotation_format=Format.STRING).parameters.values())[1:]
    needed = [
        each for each in parameters if each.default is each.empty or each.annotation == "Sequence[AnyStep | Enqueue]"
    ]
    return {each.name: by_type[each.annotation] for each in needed}


COORDINATION = {"watch", "lease", "lock", "semaphore", "election", "once", "queue", "topic", "live_dict", "leader"}


@pytest.mark.slow
def test_every_call_that_writes_is_recorded_or_its_key_left_out() -> None:
    """Else the check would report the next read as wrong."""
    writing = set()
    with SimulatedCluster(groups=1, controllers=1) as cluster:
        clerk, run, history = cluster.clerk(), cluster.run, cluster.history
        for name in sorted(vars(twisted_kv.asyncio.Clerk).keys() - COORDINATION):
            if name.startswith("_"):
                continue
            key = f"{{written}}/{name}"
            run(clerk.put(key, "1"))
            before, call = run(clerk.entry(key)), getattr(clerk, name)
            result = call(**arguments_for(getattr(Clerk, name), key))
            if isinstance(result, Deferred):
                run(result)
            if run(clerk.entry(key)) != before:
                writing.add(name)
                assert key in history.unjudged or len([call for call in history.calls if call.key == key]) == 2, name
            run(clerk.get(key))
        history.check()
    assert writing >= {*OPERATION_NAMES.values(), "update", "transact", "transaction"}


def test_a_refused_call_raises_and_is_not_recorded(shared: SimulatedCluster) -> None:
    clerk = shared.clerk()
    shared.run(clerk.put("text", "v"))
    before = len(shared.history)
    with pytest.raises(WrongType):
        shared.run(clerk.append("text", b"v"))
    assert len(shared.history) == before


def test_run_accepts_coroutines_deferreds_and_functions(shared: SimulatedCluster) -> None:
    async def work() -> str:
        await shared.sleep(5)
        return "done"

    began = shared.now
    assert shared.run(work) == shared.run(work()) == "done"
    assert shared.now - began > 9.999
    assert shared.run(succeed(1)) == shared.run(lambda: 1) == 1
    with pytest.raises(KeyError):
        shared.run(fail(KeyError("k")))


def test_work_that_never_ends_is_stuck(shared: SimulatedCluster) -> None:
    with pytest.raises(Stuck, match=r"not done after 3 virtual seconds \(seed 1\)"):
        shared.run(Deferred(), timeout=3)


def test_keys_that_cannot_be_checked_are_listed(shared: SimulatedCluster) -> None:
    clerk = shared.clerk()
    shared.run(clerk.put_hash("odd", b"\xff"))
    shared.run(clerk.get("odd"))
    assert shared.history.unjudged == {"odd"}
    shared.history.check()


@pytest.mark.slow
def test_faults_and_heal(tmp_path: Path) -> None:
    with SimulatedCluster(seed=3, groups=1) as cluster:
        clerk = cluster.clerk()
        first, second, third = cluster.groups[100]
        cluster.kill(first, second)
        assert list(cluster.dead) == [first, second]
        with pytest.raises(Unavailable):
            cluster.run(clerk.get("k", timeout=2))
        cluster.restart(first)
        cluster.run(clerk.put("k", "v"))
        cluster.heal()
        cluster.settle()
        cluster.pause(second, third)
        with pytest.raises(KVError):
            cluster.run(clerk.put("k", "w", timeout=2))
        cluster.resume(second)
        cluster.run(clerk.get("k"))
        cluster.heal()
        cluster.network(loss=0.1, duplicates=0.1, delay=(0.0, 0.1))
        for number in range(10):
            cluster.run(clerk.append("k", f"<{number}>"))
        cluster.partition(cluster.servers, clerk.name)
        with pytest.raises(KVError):
            cluster.run(clerk.get("k", timeout=2))
        cluster.heal()
        cluster.settle()
        assert cluster.run(clerk.get("k")).endswith("".join(f"<{number}>" for number in range(10)))
        cluster.history.check(least=10)


@pytest.mark.slow
def test_an_administrator_moves_shards() -> None:
    with SimulatedCluster(controllers=1, shards=4) as cluster:
        admin = cluster.controller_clerk()
        assert set(cluster.run(admin.leave([101])).groups) == {100}
        cluster.settle()
        assert set(cluster.run(admin.join({101: cluster.endpoints[101]})).groups) == {100, 101}


@pytest.mark.slow
def test_the_same_seed_gives_the_same_run() -> None:
    def run(seed: int) -> tuple[float, str]:
        with SimulatedCluster(seed, groups=1, controllers=1) as cluster:
            cluster.network(loss=0.2)
            for number in range(10):
                # Each new Clerk needs three answers, and every third request fails.
                cluster.run(cluster.clerk().append("k", f"<{number}>", timeout=60))
            return cluster.now, cluster._world.trace.digest()

    assert run(5) == run(5) != run(6)


def test_the_files_are_deleted(tmp_path: Path) -> None:
    with SimulatedCluster(groups=1, members=1, controllers=1) as cluster:
        path = cluster._path
        assert os.path.isdir(path)
    assert not os.path.exists(path)


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda cluster: cluster.kill("nobody"), "no server nobody; there are ctl-1, g100-1"),
        (lambda cluster: cluster.kill(), "no server is named"),
        (lambda cluster: cluster.kill(None), "no server None; there are"),
        (lambda cluster: cluster.restart("ctl-1"), "is running"),
        (lambda cluster: cluster.resume("ctl-1"), "is not paused"),
        (lambda cluster: cluster.leader(7), r"there is no group 7; there are \[100\]"),
        (lambda cluster: cluster.partition(["ctl-1"]), "at least two sides"),
        (lambda cluster: cluster.partition(["ctl-1"], ["x"]), "no server or Clerk is called x"),
        (lambda cluster: cluster.partition(["ctl-1"], ["ctl-1"]), "ctl-1 listed twice"),
        (lambda cluster: cluster.partition([*cluster.servers, "ctl-1"], []), "^ctl-1 listed twice; .* the controllers"),
        (lambda cluster: cluster.partition(["ctl-1"], [cluster.clerk()]), "clerk.name"),
        (lambda cluster: cluster.network(loss=1), "below 1"),
        (lambda cluster: cluster.pass_time(float("nan")), "nan seconds cannot pass"),
        (lambda cluster: cluster.pass_time(float("inf")), "inf seconds cannot pass"),
        (lambda cluster: cluster.pass_time(-1), "-1 seconds cannot pass"),
        (lambda cluster: cluster.clerk("ctl-1"), "ctl-1 is already in use"),
        (lambda cluster: cluster.history.check(least=10_000), "there is nothing to check"),
        (lambda cluster: cluster.__enter__(), "create another one"),
    ],
)
def test_messages_for_misuse(shared: SimulatedCluster, misuse: Any, message: str) -> None:
    with pytest.raises(Misused, match=message):
        misuse(shared)


def test_code_in_the_simulation_cannot_let_time_pass(shared: SimulatedCluster) -> None:
    async def nested(misuse: Callable[[], Any], first: float) -> None:
        if first:
            await shared.sleep(first)
        misuse()

    for misuse in (lambda: shared.run(succeed(1)), lambda: shared.pass_time(1), shared.settle):
        for first in (0.0, 1.0):
            with pytest.raises(Misused, match="await"):
                shared.run(nested(misuse, first))


@pytest.mark.slow
def test_an_unhandled_error_of_started_work_fails_the_test() -> None:
    async def wrong(cluster: SimulatedCluster) -> None:
        await cluster.sleep(0.5)
        raise AssertionError("the lock is held twice")

    with pytest.raises(AssertionError, match="held twice"), SimulatedCluster(groups=1, members=1) as cluster:
        cluster.start(wrong(cluster))
        cluster.pass_time(1)
    with SimulatedCluster(groups=1, members=1) as cluster:
        started = cluster.start(wrong(cluster))
        with pytest.raises(AssertionError):
            cluster.run(started)
        cluster.start(wrong(cluster)).addErrback(lambda failure: None)
        cluster.pass_time(1)
        cluster.start(wrong(cluster))  # it has not ended when the cluster is closed
    with pytest.raises(ZeroDivisionError), SimulatedCluster(groups=1, members=1) as cluster:
        cluster.start(wrong(cluster))
        cluster.pass_time(1)
        raise ZeroDivisionError("the error of the test itself comes first")


def test_code_for_asyncio_is_named_as_the_mistake(shared: SimulatedCluster) -> None:
    async def sleep() -> None:
        await asyncio.sleep(1)

    async def timeout() -> None:
        async with asyncio.timeout(1):
            pass

    async def wait_for_future() -> None:
        await asyncio.Future(loop=loop)

    loop = asyncio.new_event_loop()
    clerk = twisted_kv.asyncio.Clerk("tcp:127.0.0.1:1")
    for work in (sleep, timeout, wait_for_future, lambda: clerk.get("k")):
        with pytest.raises(Misused, match=r"the simulation runs Deferreds, not asyncio .* RealStore"):
            shared.run(work)
    loop.close()


@pytest.mark.slow
def test_work_that_the_test_cancels_is_no_error() -> None:
    async def wrong() -> None:
        raise AssertionError("held twice")

    with SimulatedCluster(groups=1, members=1) as cluster:
        cluster.start(Deferred()).cancel()
    with pytest.raises(AssertionError, match="held twice"), SimulatedCluster(groups=1, members=1) as cluster:
        cluster.start(Deferred()).cancel()
        cluster.start(wrong)


def test_a_cluster_works_only_inside_its_with_statement() -> None:
    with pytest.raises(Misused, match="is not open yet"):
        SimulatedCluster().clerk()
    with pytest.raises(Misused, match="at least one group"):
        SimulatedCluster(groups=0)
    for consensus in ("zab", {100: "zab"}, {7: "paxos"}):
        with pytest.raises(Misused, match="raft or paxos"):
            SimulatedCluster(consensus=consensus)
    with pytest.raises(Misused, match="1 to 4096 shards"):
        SimulatedCluster(shards=0)
    with SimulatedCluster(groups=1, members=1, controllers=1) as cluster:
        clerk = cluster.clerk()
    with pytest.raises(Misused, match="is closed"):
        cluster.run(clerk.get("k"))


@pytest_twisted.ensureDeferred
async def test_it_works_beside_a_running_reactor() -> None:
    """Under pytest-twisted, in a test that is a coroutine."""
    with SimulatedCluster(groups=1, members=1, controllers=1) as cluster:
        clerk = cluster.clerk()
        assert cluster.run(clerk.put("k", "v")) is None
        assert cluster.run(clerk.get("k")) == "v"
        cluster.history.check(least=2)


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["paxos", {100: "paxos"}])
def test_groups_can_use_paxos(consensus: Any) -> None:
    with SimulatedCluster(seed=2, controllers=1, consensus=consensus) as cluster:
        clerk = cluster.clerk()
        for number in range(9):
            cluster.run(clerk.put(f"k{number}", "v"))
        kinds = {gid: cluster._cluster.kind_of(names[0]).name for gid, names in cluster.groups.items()}
        assert kinds == {100: "paxos", 101: "paxos" if consensus == "paxos" else "raft"}
        cluster.kill(cluster.leader(100))
        assert [cluster.run(clerk.get(f"k{number}")) for number in range(9)] == ["v"] * 9
        cluster.heal()
        cluster.settle()
        cluster.history.check(least=18)


@pytest.mark.slow
def test_a_program_can_have_many_leases() -> None:
    """The state of a shard is compared with a model, some leases at a time."""

    async def put_all(clerk: Any) -> None:
        for number in range(150):
            await clerk.put(f"{{a}}/{number}", "v", lease=await clerk.lease(60.0))

    with SimulatedCluster(seed=1, groups=1, controllers=1) as cluster:
        clerk = cluster.clerk()
        cluster.run(put_all(clerk), timeout=60.0)
        assert cluster.run(clerk.count("{a}/")) == 150


@pytest.mark.slow
@pytest.mark.parametrize("expires", ["keys", "leases"])
def test_a_mass_expiry_raises_no_false_alarm(expires):
    with SimulatedCluster(groups=1, members=1, controllers=1, shards=4) as cluster:
        clerk = cluster.clerk("program")
        if expires == "keys":
            cluster.run(clerk.put_many({f"{{cache}}/{number}": "v" for number in range(2100)}, ttl=5))
        for number in range(25 if expires == "leases" else 0):
            lease = cluster.run(clerk.lease(ttl=5))
            steps = [Put(f"{{cache}}/{number}/{each}", "v", lease=lease) for each in range(100)]
            cluster.run(clerk.transact((), steps))
        cluster.kill(*cluster.servers)
        cluster.restart(*cluster.servers)
        cluster.partition(["program"], cluster.servers)
        cluster.pass_time(20)
        cluster.heal()
        assert cluster.run(cluster.clerk().count()) == 0


@pytest.mark.slow
def test_a_large_move_raises_no_false_alarm():
    with SimulatedCluster(groups=2, members=1, controllers=1, shards=1) as cluster:
        clerk = cluster.clerk()
        cluster.run(clerk.put_many({str(number): bytes(1_000_000) for number in range(8)}))
        cluster.run(cluster.controller_clerk().move(0, 201 - cluster.run(clerk.configuration()).shards[0]))
        cluster.settle()
        assert cluster.run(clerk.count()) == 8
