"""Former name of ``twisted_kv.client.coordination.watches``."""

from twisted_kv.client.coordination.watches import *  # noqa: F403
