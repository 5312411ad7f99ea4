"""The token with which a host joins. It contains the cluster's addresses and identity, and a secret that expires."""

import base64
import binascii
from typing import Final

from msgspec import Struct

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.transport.endpoints import check_endpoint

PREFIX: Final = "kv1-"
JOIN_VARIABLE: Final = "TWISTED_KV_JOIN"
CHARACTERS_MAX: Final = 4096
CLUSTER_CHARACTERS: Final = 12
VALID_SECONDS_DEFAULT: Final = 3600


class JoinToken(Struct, frozen=True, array_like=True):
    """The content of a token.

    Attributes:
        gateways: endpoints of hosts that run a controller.
        cluster: a prefix of the cluster ID.
        fingerprint: the SHA-256 of the CA certificate, or empty if the cluster has no TLS.
    """

    gateways: tuple[str, ...]
    cluster: str
    fingerprint: bytes
    secret: str

    @property
    def text(self) -> str:
        """The token as one word."""
        return PREFIX + base64.urlsafe_b64encode(_TOKENS.encode(self)).decode().rstrip("=")

    def is_for(self, cluster: str) -> bool:
        """Return whether the token belongs to the cluster with this id."""
        return cluster.startswith(self.cluster)


_TOKENS: Final[Codec[JoinToken]] = Codec(JoinToken, CHARACTERS_MAX)


def parse_token(text: str) -> JoinToken:
    """Parse a join token from a text. Quotes, line breaks within the token, and preceding lines are ignored.

    >>> token = JoinToken(("tcp:kv1:7000",), "9f3a", b"", "secret")
    >>> parse_token(f'Join with\\r\\n"{token.text[:20]}\\r\\n{token.text[20:]}"\\n') == token
    True

    Raises:
        ValueError: the text contains no valid token. The message does not contain the text.
    """
    words = text.replace('"', " ").replace("'", " ").split()
    starts = [place for place, word in enumerate(words) if word.startswith(PREFIX)]
    if not starts:
        raise ValueError(f"this is not a token, which begins with {PREFIX}: twisted-kv host token prints one")
    encoded = "".join(words[starts[-1] :]).removeprefix(PREFIX)
    try:
        token = _TOKENS.decode(base64.b64decode(encoded + "=" * (-len(encoded) % 4), b"-_", validate=True))
        for gateway in token.gateways or ("",):
            check_endpoint(gateway.replace("tls:", "tcp:", 1))  # this machine may lack the extra tls
    except binascii.Error, Malformed, ValueError:
        raise ValueError("the token is incomplete or was changed: copy the whole of it again") from None
    return token
