import flask
import flask_session
import redis
from where import URL

app = flask.Flask(__name__)
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(URL))
flask_session.Session(app)


@app.route("/")
def index():
    flask.session["n"] = flask.session.get("n", 0) + 1
    return str(flask.session["n"])


client = app.test_client()
assert [client.get("/").text for _ in range(3)] == ["1", "2", "3"]
