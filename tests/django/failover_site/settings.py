"""The settings of the site in test_django_failover. It runs in the folder that contains shop.toml."""

SECRET_KEY = "for tests only"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "tests.django.failover_site.urls"
INSTALLED_APPS = ["twisted_kv.django", "tests.django.failover_site"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
TWISTED_KV = {"APP": "shop", "CREDENTIALS": "shop.toml"}
CACHES = {"default": {"BACKEND": "twisted_kv.django.Cache"}}
CHANNEL_LAYERS = {"default": {"BACKEND": "twisted_kv.django.channel_layer.ChannelLayer"}}
SESSION_ENGINE = "twisted_kv.django.sessions"
TASKS = {
    "default": {
        "BACKEND": "twisted_kv.django.TaskBackend",
        "QUEUES": ["default", "ticks"],
        "OPTIONS": {"SCHEDULES": {"tick": {"TASK": "tests.django.failover_site.tasks.tick", "CRON": "* * * * * *"}}},
    }
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler", "level": "WARNING"}},
    "root": {"handlers": ["stderr"]},
}
