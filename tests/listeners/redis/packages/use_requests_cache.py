import io

import requests
import requests_cache
import urllib3
from where import DB, HOST, PORT


class Site(requests.adapters.HTTPAdapter):
    def send(self, request, **_):
        return self.build_response(
            request, urllib3.HTTPResponse(io.BytesIO(b"x"), status=200, preload_content=False, request_url=request.url)
        )


session = requests_cache.CachedSession(backend=requests_cache.RedisCache(host=HOST, port=PORT, db=DB), expire_after=60)
session.mount("http://", Site())
assert [session.get("http://site.test/").from_cache for _ in range(2)] == [False, True]
session.cache.clear()
