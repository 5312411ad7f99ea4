import django
from django.conf import settings
from where import URL

settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "constance"],
    CONSTANCE_REDIS_CONNECTION=URL,
    CONSTANCE_CONFIG={"ANSWER": (42, ""), "NAME": ("a", "")},
)
django.setup()
from constance import config, utils

assert config.ANSWER == 42
config.ANSWER = 43
assert utils.get_values() == {"ANSWER": 43, "NAME": "a"}
