"""Former name of ``twisted_kv.settings.client_environment``."""

from twisted_kv.settings.client_environment import *  # noqa: F403
