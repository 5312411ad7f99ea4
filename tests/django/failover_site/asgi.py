"""The site with WebSockets, each of which gets the news of all orders."""

from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.routing import ProtocolTypeRouter
from django.core.asgi import get_asgi_application


class News(AsyncJsonWebsocketConsumer):
    groups = ("news",)

    async def news(self, event):
        await self.send_json(event["item"])


application = ProtocolTypeRouter({"http": get_asgi_application(), "websocket": News.as_asgi()})
