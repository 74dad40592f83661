"""`Feature.requires` decides the order of features, and which of them may import which."""

import sys
from types import SimpleNamespace

import grimp
import pytest

from aspenfs import features
from aspenfs.features import Feature
from tools.lint.import_contracts import violations


def test_a_feature_cannot_come_before_one_that_it_requires(monkeypatch):
    monkeypatch.setattr(
        features, "MODULES", ("aspenfs.features.kv.feature", "aspenfs.features.files.feature")
    )
    with pytest.raises(ValueError, match="kv requires files"):
        features.records.__wrapped__()


def test_only_the_api_of_required_features_may_be_imported_and_each_folder_has_a_record():
    graph = grimp.ImportGraph()
    for name in ("", ".record", ".a", ".a.core", ".b", ".b.core", ".c", ".c.core"):
        graph.add_module(f"aspenfs.features{name}")
    for importer, imported in (
        ("a.core", "b.core"),
        ("b.core", "a.core"),
        ("a.core", "record"),
        ("b.core", "a.api"),
        ("record", "a.api"),
    ):
        graph.add_import(importer=f"aspenfs.features.{importer}", imported=f"aspenfs.features.{imported}")
    unlisted, forbidden, inside, from_below = violations(
        graph, [Feature(name="a"), Feature(name="b", requires=("a",))]
    )
    assert forbidden.startswith("aspenfs.features.a.core imports aspenfs.features.b.core")
    assert unlisted.startswith("aspenfs.features.c: no record")
    assert inside.endswith("imports aspenfs.features.a.core: offer what it needs in aspenfs.features.a.api")
    assert from_below.startswith("aspenfs.features.record imports aspenfs.features.a.api")


def test_a_feature_is_required_by_its_released_name_too():
    assert set(Feature(name="a", requires=("status", "exports")).requires) < {
        one.name for one in features.records()
    }


def test_the_stream_is_made_after_a_feature_with_events_that_stands_where_0_3_0_wanted_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "notes", SimpleNamespace(FEATURE=Feature(name="notes", events=print)))
    modules = list(features.MODULES)
    modules.insert(modules.index("aspenfs.features.cluster_status.feature"), "notes")
    monkeypatch.setattr(features, "MODULES", modules)
    assert "notes events cluster_status" in " ".join(one.name for one in features.records.__wrapped__())
