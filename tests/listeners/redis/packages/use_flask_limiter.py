import flask
import flask_limiter
import flask_limiter.util
from where import URL

app = flask.Flask(__name__)
app.testing = True
flask_limiter.Limiter(flask_limiter.util.get_remote_address, app=app, default_limits=["2 per minute"], storage_uri=URL)


@app.route("/")
def index():
    return "ok"


assert [app.test_client().get("/").status_code for _ in range(3)] == [200, 200, 429]
