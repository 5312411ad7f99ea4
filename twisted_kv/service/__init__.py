"""Former name of ``twisted_kv.server``, which the twistd plugins of older installations still import."""
