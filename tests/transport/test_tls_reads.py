"""The short way of reading TLS gives what Twisted's own gives, however the records are divided."""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from OpenSSL import SSL
from twisted.internet import ssl
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import AccumulatingProtocol, StringTransport
from twisted.protocols.tls import TLSMemoryBIOFactory

from tests.support.certificates import Certificates
from twisted_kv.common.scheduling.twisted_internals import shorten_tls_reads


class Pair:
    """A server of Twisted that takes the short way, and a client of OpenSSL, connected in memory."""

    def __init__(self, files, version):
        own = ssl.PrivateCertificate.loadPEM(Path(files.certificate).read_bytes() + Path(files.key).read_bytes())
        factory = Factory.forProtocol(AccumulatingProtocol)
        factory.protocolConnectionMade = None
        self.server = TLSMemoryBIOFactory(own.options(), False, factory, Clock()).buildProtocol(None)
        self.program, self.socket = self.server.wrappedProtocol, StringTransport()
        self.server.makeConnection(self.socket)
        context = SSL.Context(SSL.TLS_METHOD)
        context.set_max_proto_version(version)
        self.client = SSL.Connection(context)
        self.client.set_connect_state()
        for _ in range(3):
            with suppress(SSL.WantReadError):
                self.client.do_handshake()
            with suppress(SSL.WantReadError):
                self.server.dataReceived(self.client.bio_read(1 << 20))
            if answer := self.socket.value():
                self.client.bio_write(answer)
            self.socket.clear()
        shorten_tls_reads(self.server)

    def encrypt(self, data):
        self.client.sendall(data)
        return self.client.bio_read(1 << 20)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return Certificates(tmp_path_factory.mktemp("certificates")).of("node/1", "127.0.0.1")


@pytest.fixture(params=[SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION])
def pair(request, files):
    return Pair(files, request.param)


def test_a_single_record_needs_no_further_read(pair):
    pair.server._flushReceiveBIO = None
    pair.server.dataReceived(pair.encrypt(b"message"))
    assert pair.program.data == b"message"


def test_all_complete_records_arrive_however_they_are_divided(pair, new_seed):
    random = Random(new_seed)
    for _ in range(200):
        messages = [random.randbytes(random.choice([1, 100, 16384, 16385])) for _ in range(random.randint(1, 3))]
        data, pair.program.data = b"".join(map(pair.encrypt, messages)), b""
        cut = random.choice([0, 0, 1, 5, random.randrange(len(data))])
        for part in filter(None, (data[:cut], data[cut:])):
            pair.server.dataReceived(part)
        assert pair.program.data == b"".join(messages)


def test_a_damaged_record_closes_the_connection_with_its_reason(pair):
    record = pair.encrypt(b"message")
    pair.server.dataReceived(record[:-1] + bytes([record[-1] ^ 1]))
    assert pair.socket.disconnecting and pair.program.data == b""
    pair.server.connectionLost(None)
    assert "bad record mac" in pair.program.closedReason.getErrorMessage()


def test_the_end_of_tls_closes_the_connection(pair):
    pair.client.shutdown()
    pair.server.dataReceived(pair.client.bio_read(1000))
    assert pair.socket.disconnecting and pair.socket.value(), "the server confirms the end"
