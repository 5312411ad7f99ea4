"""The server on which the programs of this folder run."""

import os

HOST, PORT, DB = "127.0.0.1", int(os.environ["REDIS_PORT"]), int(os.environ.get("REDIS_DB", 0))
URL = f"redis://{HOST}:{PORT}/{DB}"
