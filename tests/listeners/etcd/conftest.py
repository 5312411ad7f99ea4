from collections.abc import Iterator

import pytest

from tests.listeners.etcd.etcd_server import EtcdTestServer
from tests.listeners.etcd.grpc_client import GrpcClient


@pytest.fixture
def server(knobs) -> Iterator[EtcdTestServer]:
    made = EtcdTestServer(knobs=knobs)
    yield made
    made.close()


@pytest.fixture
def client(server: EtcdTestServer) -> GrpcClient:
    return GrpcClient(server)
