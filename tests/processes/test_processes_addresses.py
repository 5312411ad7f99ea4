"""Servers at addresses where others are expected: the usual mistakes after a machine has died."""

import re
import shutil
import signal

import pytest

from tests.support.process_harness import (
    TIMEOUT_SECONDS,
    ProcessHarness,
    child_data,
    joining_server,
    process_test,
    run_command,
)
from twisted_kv import Clerk
from twisted_kv.operations.admin.local_cluster import Child, free_ports
from twisted_kv.replica.membership.fencing import COPIED, GROWN

pytestmark = [pytest.mark.process, pytest.mark.long]

CLIENTS = 12
"""Each begins with another server."""


async def with_new_clients(harness, call):
    """Call a function with new clients, one after the other; return the results."""
    results = []
    for number in range(CLIENTS):
        clerk = Clerk(harness.cluster.controller_endpoints, harness.reactor)
        results.append(await call(clerk, f"key{number}"))
        await clerk.close()
    return results


def server_at(harness, child, name, service, *options):
    """Return a new server that listens at the address of another one."""
    port = child.endpoint.rpartition(":")[2]
    listen = f"tcp:{port}:interface=127.0.0.1"
    data = str(child_data(harness, name))
    return Child(name, child.endpoint, [service, "--data", data, "--listen", listen, *options])


async def restart_at(harness, child, port):
    """Start a server again at another port."""
    if child.running:
        await harness.kill(child)
    old = re.compile(rf"(?<=:){child.endpoint.rpartition(':')[2]}\b")
    child.endpoint, *child.arguments = [old.sub(str(port), word) for word in (child.endpoint, *child.arguments)]
    harness.restart(child)


async def wait_until_recorded(harness, servers):
    """Wait until group 100 knows the present addresses of its servers."""

    async def is_recorded():
        members = (await run_command(harness, "member", "list", "100"))["members"]
        return [member["endpoint"] for member in members] == [each.endpoint for each in servers]

    await harness.wait_until(is_recorded)


@process_test
async def test_an_old_node_at_the_address_of_a_controller(tmp_path):
    """It takes no writes, which nobody else could read, and ``status`` names it."""
    async with ProcessHarness(tmp_path, controllers=3, members=1) as harness:
        await harness.join(100)
        off = harness.cluster.controllers[0]
        await harness.kill(off)
        node = server_at(harness, off, "old-node", "kv-node")
        harness.cluster.controllers.append(node)
        harness.cluster.spawn(node)
        await harness.status(node)
        await with_new_clients(harness, lambda clerk, key: clerk.put(key, key, timeout=TIMEOUT_SECONDS))
        assert [*(await run_command(harness, "status"))["foreign"]] == [off.endpoint]
        for number in range(4):  # each asks a random controller first
            assert (await run_command(harness, "backup", str(tmp_path / f"backup-{number}")))["keys"] == CLIENTS
            assert (await run_command(harness, "hash"))["keys"] == CLIENTS
        await harness.kill(node)
        harness.cluster.controllers.remove(node)
        found = await with_new_clients(harness, lambda clerk, key: clerk.get(key, timeout=TIMEOUT_SECONDS))
        assert found == [f"key{number}" for number in range(CLIENTS)]


@process_test
async def test_a_server_of_another_group_at_the_address_of_a_dead_member(tmp_path):
    """Two of three members serve all clients, and the dead one can be replaced."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        *_, dead = servers = harness.cluster.groups[100]
        await with_new_clients(harness, lambda clerk, key: clerk.put(key, key, timeout=TIMEOUT_SECONDS))
        await harness.kill(dead)
        controllers = [word for at in harness.cluster.controller_endpoints for word in ("--controller", at)]
        options = ("--gid", "101", "--node", "1", "--peer", f"1={dead.endpoint}", *controllers)
        stranger = server_at(harness, dead, "group-101-1", "kv-group", *options)
        harness.cluster.groups[101] = [stranger]
        harness.cluster.spawn(stranger)
        await harness.status(stranger)
        await run_command(harness, "join", f"101={dead.endpoint}", error="is listed for group 100")
        found = await with_new_clients(harness, lambda clerk, key: clerk.get(key, timeout=TIMEOUT_SECONDS))
        assert found == [f"key{number}" for number in range(CLIENTS)]
        new = joining_server(harness, "raft", 100, 4)
        servers.append(new)
        harness.cluster.spawn(new)
        await harness.status(new)
        await run_command(harness, "member", "replace", "100", "3", f"4={new.endpoint}")
        await run_command(harness, "join", f"101={dead.endpoint}")
        found = await with_new_clients(harness, lambda clerk, key: clerk.get(key, timeout=TIMEOUT_SECONDS))
        assert found == [f"key{number}" for number in range(CLIENTS)]


@process_test
async def test_a_member_that_has_founded_a_group_of_its_own(tmp_path):
    """It has lost its disk, and lists only itself. Clients that asked it first never went on to the others.

    It can found that group because the controller, which would say that the gid is claimed, is paused meanwhile.
    """
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        first, *others = servers = harness.cluster.groups[100]
        await with_new_clients(harness, lambda clerk, key: clerk.put(key, key, timeout=TIMEOUT_SECONDS))
        await harness.kill(*servers)
        options = ("--gid", "100", "--node", "1", "--peer", f"1={first.endpoint}")
        controllers = [word for at in harness.cluster.controller_endpoints for word in ("--controller", at)]
        servers[0] = alone = server_at(harness, first, "alone", "kv-group", *options, *controllers)
        [controller] = harness.cluster.controllers
        controller.kill(signal.SIGSTOP)
        harness.cluster.spawn(alone)
        await harness.leader()
        controller.kill(signal.SIGCONT)

        async def has_a_configuration():
            return (await harness.status(alone)).get("other_group_joined")

        await harness.wait_until(has_a_configuration)
        harness.restart(*others)
        found = await with_new_clients(harness, lambda clerk, key: clerk.get(key, timeout=TIMEOUT_SECONDS))
        assert found == [f"key{number}" for number in range(CLIENTS)] and alone.running
        assert "this group has 0 shards" in harness.read_log(alone)


@process_test
async def test_a_group_joins_with_all_addresses(tmp_path):
    """Also if the administrator forgets one, whose server may lead soon."""
    async with ProcessHarness(tmp_path) as harness:
        endpoints = harness.cluster.endpoints(100)
        joined = await run_command(harness, "join", f"100={endpoints[0]},{endpoints[1]}")
        assert joined["groups"] == {"100": endpoints}


def move(children, controllers=()):
    """Give stopped servers new addresses, and list all of them in the options of each."""
    for child, port in zip(children, free_ports(len(children)), strict=True):
        child.endpoint = f"tcp:127.0.0.1:{port}"
    lists = [("--peer", f"{child.name.rpartition('-')[2]}={child.endpoint}") for child in children]
    lists += [("--controller", child.endpoint) for child in controllers]
    for child in children:
        service, *words = [word for word in child.arguments if word != "--join"]
        options = dict(zip(words[::2], words[1::2], strict=True))
        options["--listen"] = f"tcp:{child.endpoint.rpartition(':')[2]}:interface=127.0.0.1"
        kept = [option for option in options.items() if option[0] not in ("--peer", "--controller")]
        child.arguments = [service, *[word for option in (*kept, *lists) for word in option]]


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_all_addresses_change_after_a_replacement(tmp_path, consensus):
    """The log has the former addresses, so the servers find each other by their options."""
    async with ProcessHarness(tmp_path, controllers=3, consensus=consensus) as harness:
        await harness.join(100)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        controllers, servers = harness.cluster.controllers, harness.cluster.groups[100]
        for group, members in (("controller", controllers), ("100", servers)):
            new = joining_server(harness, consensus, int(group) if group != "controller" else 0, 4)
            harness.cluster.spawn(new)
            await harness.status(new)
            await run_command(harness, "member", "replace", group, "1", f"4={new.endpoint}")
            await harness.wait_for_end(members[0])
            members[:] = [*members[1:], new]
        await harness.kill(*controllers, *servers)
        move(controllers)
        move(servers, controllers)
        harness.restart(*controllers, *servers)
        addresses = ",".join(child.endpoint for child in servers)
        await run_command(harness, "readdress", f"100={addresses}")
        assert (await run_command(harness, "get", "key"))["value"] == "value"
        members = (await run_command(harness, "member", "list", "100"))["members"]
        assert [member["endpoint"] for member in members] == [child.endpoint for child in servers]


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@process_test
async def test_two_servers_that_have_moved_serve_without_the_third(tmp_path, consensus):
    """Each has only its own new address in its options. They had forgotten that of the other one."""
    async with ProcessHarness(tmp_path, consensus=consensus) as harness:
        await harness.join(100)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        staying, *moving = servers = harness.cluster.groups[100]
        for child, port in zip(moving, free_ports(2), strict=True):
            await run_command(harness, "member", "lead", "100", "1")
            await restart_at(harness, child, port)
            await run_command(harness, "readdress", f"100={','.join(each.endpoint for each in servers)}")
            await wait_until_recorded(harness, servers)
            await run_command(harness, "hash")
        await harness.kill(*servers)
        harness.restart(*moving)
        assert (await run_command(harness, "get", "key"))["value"] == "value" and not staying.running


@process_test
async def test_a_server_that_has_moved_without_readdress_counts(tmp_path):
    """After one more failure, status said that the group cannot serve, and a recovery was not refused."""
    async with ProcessHarness(tmp_path) as harness:
        await harness.join(100)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        _, moving, failing = servers = harness.cluster.groups[100]
        await run_command(harness, "member", "lead", "100", "1")
        await restart_at(harness, moving, *free_ports(1))
        await wait_until_recorded(harness, servers)
        await run_command(harness, "member", "lead", "100", "1")
        await harness.kill(failing)
        await harness.clerk.put("key", "later", timeout=TIMEOUT_SECONDS)
        report = await run_command(harness, "status", "--check")
        assert report["moved"] == [{"group": 100, "node": 2, "endpoint": moving.endpoint}]
        directory = str(child_data(harness, failing.name))
        await run_command(harness, "recover", "--yes", directory, error="has not lost its majority")


@pytest.mark.parametrize("members", [1, 3])
@process_test
async def test_the_old_machine_of_a_moved_server_ends(tmp_path, members):
    """It has kept its directory, and boots again."""
    async with ProcessHarness(tmp_path, members=members) as harness:
        await harness.join(100)
        await harness.clerk.put("key", "old", timeout=TIMEOUT_SECONDS)
        *_, moving = servers = harness.cluster.groups[100]
        await harness.kill(moving)
        data, kept = str(child_data(harness, moving.name)), str(child_data(harness, "old"))
        shutil.copytree(data, kept)
        old = Child("old", moving.endpoint, [kept if word == data else word for word in moving.arguments])
        await restart_at(harness, moving, *free_ports(1))
        await run_command(harness, "readdress", f"100={','.join(each.endpoint for each in servers)}")
        await wait_until_recorded(harness, servers)
        await harness.clerk.put("key", "value", timeout=TIMEOUT_SECONDS)
        servers.append(old)
        harness.cluster.spawn(old)
        await harness.wait_for_end(old)
        assert COPIED.format(moving.endpoint) in harness.read_log(old) and moving.running


@process_test
async def test_a_node_whose_copy_has_grown_to_a_cluster_ends(tmp_path):
    """It has the id of the cluster, and boots at the address of a controller."""
    async with ProcessHarness(tmp_path, members=1) as harness:
        [first] = controllers = harness.cluster.controllers
        await harness.kill(first, *harness.cluster.groups[100])
        node = server_at(harness, first, "node", "kv-node")
        harness.cluster.groups[100].append(node)
        harness.cluster.spawn(node)
        await run_command(harness, "put", "key", "value")
        await harness.kill(node)
        shutil.rmtree(child_data(harness, first.name), ignore_errors=True)
        shutil.copytree(child_data(harness, "node") / "controller", child_data(harness, first.name))
        harness.restart(first)
        second = joining_server(harness, "raft", 0, 2)
        harness.cluster.spawn(second)
        await run_command(harness, "member", "add", "controller", f"2={second.endpoint}")
        controllers.append(second)
        await harness.kill(first)
        for helper in (second, None):  # at its next start it needs nobody to tell it
            before = harness.read_log(node)
            harness.restart(node)
            await harness.wait_for_end(node)
            assert GROWN.format(second.endpoint) in harness.read_log(node)[len(before) :]
            if helper is not None:
                await harness.kill(helper)
