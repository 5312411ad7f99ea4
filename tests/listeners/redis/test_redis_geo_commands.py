"""Options of the geospatial searches. compare_with_redis.py checks their results against Redis."""

from tests.listeners.redis.simulated_redis import Connection

SYNTAX = "-ERR syntax error"


def test_the_last_of_a_repeated_option_counts(client: Connection) -> None:
    """go-redis sends each option twice."""
    client.check(
        ("GEOADD places 1 2 shop 50 2 farm", 2),
        ("GEOSEARCH places FROMMEMBER farm BYRADIUS 9000 km FROMMEMBER shop BYRADIUS 1 m", [b"shop"]),
        ("GEOSEARCH places FROMLONLAT 1 2 BYBOX 1 1 m FROMLONLAT 50 2 BYBOX 9 9 km", [b"farm"]),
        ("GEOSEARCHSTORE near places FROMMEMBER shop BYRADIUS 1 m FROMMEMBER shop BYRADIUS 9000 km", 2),
        ("GEOSEARCH places FROMMEMBER shop FROMLONLAT 1 2 BYRADIUS 1 m", SYNTAX),
        ("GEOSEARCH places FROMMEMBER shop BYRADIUS 1 m BYBOX 1 1 m", SYNTAX),
        ("GEORADIUSBYMEMBER places shop 1 m BYRADIUS 1 m", SYNTAX),
    )
