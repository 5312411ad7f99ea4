"""The outbox app's configuration. It is a separate app, so that other sites need no migration."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    """Provides the outbox table."""

    name = "twisted_kv.django.outbox"
    label = "twisted_kv_outbox"
    verbose_name = "twisted-kv outbox"
