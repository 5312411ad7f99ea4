"""What the asyncio and the blocking clients have in common."""

import asyncio
import pickle

import pytest

import twisted_kv.asyncio
from twisted_kv.blocking import Clerk


def test_a_client_can_be_given_to_another_process(node: str) -> None:
    with Clerk([node], timeout=7) as clerk:
        clerk.put("k", "of the parent")
        with pickle.loads(pickle.dumps(clerk)) as copy:
            assert copy.get("k") == "of the parent"
            assert copy._client.wrapped.timeout == 7 and copy._client is not clerk._client


def test_controllers_come_from_the_environment(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    alias = node.replace("127.0.0.1", "localhost")
    monkeypatch.setenv("TWISTED_KV_CONTROLLERS", f" {node}, {alias},")
    for clerk in (Clerk(), Clerk(f"{node}, {alias}"), Clerk([f" {node}"])):
        with clerk:
            assert clerk.get("absent", None) is None
    monkeypatch.delenv("TWISTED_KV_CONTROLLERS")
    assert Clerk()._validator.router._controllers.endpoints == ("tcp:127.0.0.1:7000",)


def test_a_client_for_asyncio_can_be_given_to_another_process(node: str) -> None:
    async def read(clerk: twisted_kv.asyncio.Clerk) -> str:
        async with clerk:
            return str(await clerk.get("absent", "nothing"))

    copy = pickle.loads(pickle.dumps(twisted_kv.asyncio.Clerk(node)))
    assert asyncio.run(read(copy)) == "nothing"
