"""Texts for errors of TLS libraries."""

import pytest
from OpenSSL import SSL
from service_identity import VerificationError
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.python.failure import Failure

from twisted_kv.transport.broker import REASON_CHARACTERS_MAX, tls_reason


def test_errors_of_openssl():
    assert tls_reason(Failure(SSL.Error([("SSL routines", "f", "certificate verify failed"), ("x", "", "b")]))) == (
        "TLS: certificate verify failed, b"
    )
    assert tls_reason(Failure(SSL.Error([]))) == "TLS: it ended without a reason"


def test_a_certificate_for_another_host():
    assert tls_reason(Failure(VerificationError(errors=[]))) == "TLS: its certificate is not for this host"


@pytest.mark.parametrize("error", [ConnectionDone(), ConnectionLost(), OSError(1, "x"), SSL.SysCallError(-1, "EOF")])
def test_other_errors_have_no_tls_reason(error):
    assert tls_reason(Failure(error)) == ""


def test_reasons_are_escaped_and_shortened():
    reason = tls_reason(Failure(SSL.Error([("", "", "a\nb" + "x" * 1000)])))
    assert "\n" not in reason
    assert len(reason) <= REASON_CHARACTERS_MAX + len("TLS: ")
