"""The settings of a worker process. A test passes its own changes as JSON."""

import json
import os

from tests.django.conftest import SETTINGS

globals().update(SETTINGS | json.loads(os.environ["WORKER_SETTINGS"]))
os.environ["WORKER_PID"] = str(os.getpid())
