"""Declares the feature etcd: etcd's v3 API for the keys of kv/. It has no tree."""

from typing import Final

from aspenfs.features.record import Feature

FEATURE: Final = Feature(name="etcd", requires=("kv",))
