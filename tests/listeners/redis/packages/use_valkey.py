import valkey
from where import DB, HOST, PORT

client = valkey.Valkey(host=HOST, port=PORT, db=DB)
assert client.set("foo", "bar") and client.get("foo") == b"bar"
assert client.pipeline().set("foo", 5).set("bar", 18.5).set("blee", "hello").execute() == [True] * 3
with client.lock("report", timeout=10) as lock:
    lock.extend(5)
