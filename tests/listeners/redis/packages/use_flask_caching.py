import flask
import flask_caching
from where import URL

app = flask.Flask(__name__)
cache = flask_caching.Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": URL})
calls = []


@cache.memoize(50)
def double(n):
    calls.append(n)
    return 2 * n


@app.route("/")
@cache.cached(timeout=50)
def index():
    return str(double(2))


assert app.test_client().get("/").text == app.test_client().get("/").text == "4" and calls == [2]
with app.app_context():
    cache.delete_memoized(double)
    cache.set_many({"a": 1, "b": 2})
    assert cache.get_many("a", "b") == [1, 2] and cache.add("c", 3) and cache.clear()
