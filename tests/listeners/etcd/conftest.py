from collections.abc import Iterator

import pytest

from tests.listeners.etcd.etcd_server import EtcdTestServer
from tests.listeners.etcd.grpc_client import GrpcClient


@pytest.fixture
def server(request, knobs) -> Iterator[EtcdTestServer]:
    """An indirect parameter is a dict of options for the listener."""
    made = EtcdTestServer(knobs=knobs, **getattr(request, "param", {}))
    yield made
    made.close()


@pytest.fixture
def client(server: EtcdTestServer) -> GrpcClient:
    return GrpcClient(server)
