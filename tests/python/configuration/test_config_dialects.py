"""Files that are written for PyYAML mean here what they mean there."""

from __future__ import annotations

import random
import warnings

import pytest
import yaml

import suite
from unanimity import ConfigError, CoordinationConfig, _engine
from unanimity._config.values import Node

APPLICATION = """\
logging:
  format: ${asctime} ${unclosed
  handler: !include handlers.yaml
  level: info
  level: debug
released: 2026-01-02
x-coordination-service: {}
coordination_service_dev: {}
"""


def read(tmp_path, text):
    (path := tmp_path / "config.yaml").write_text(text)
    return CoordinationConfig.from_yaml(path, environment={})


def test_generated_files_are_read_as_pyyaml_reads_them(tmp_path):
    chance = random.Random(suite.seed())
    words = [case(it) for it in ("yes", "no", "on", "off") for case in (str.lower, str.title)]
    names = ("commit_phase_timeout_seconds", "lock_acquisition_timeout_seconds", "drain_seconds")

    def timeouts():
        chosen = chance.sample(names, chance.randint(0, len(names)))
        forms = "{}: {:_}", "{}: {}", "{}: {:_}.5"
        return [chance.choice(forms).format(name, chance.randint(1, 3_000)) for name in chosen]

    for _ in range(50):
        merge = chance.choice(["*a", "*b", "[*b]"])
        own = [*timeouts(), f"<<: {merge}"]
        chance.shuffle(own)
        text = (
            f"base: &a {{{', '.join(timeouts())}}}\n"
            f"staging: &b {{{', '.join(['<<: *a', *timeouts()])}}}\n"
            f"coordination_service:\n  timeouts: {{{', '.join(own)}}}\n"
            f"  monitoring: {{alerts: {{enabled: {chance.choice(words)}}}}}\n"
        )
        expected = CoordinationConfig.from_mapping(yaml.safe_load(text), environment={})
        assert read(tmp_path, text) == expected, text


def test_the_earlier_section_of_a_merge_wins(tmp_path):
    # The specification says so. The versions of PyYAML disagree with each other.
    text = """\
a: &a {drain_seconds: 1}
b: &b {drain_seconds: 2, commit_phase_timeout_seconds: 3}
coordination_service:
  timeouts: {<<: [*a, *b]}
"""
    timeouts = read(tmp_path, text).timeouts
    assert (timeouts.drain_seconds, timeouts.commit_phase_timeout_seconds) == (1, 3)


@pytest.mark.parametrize("text", ["7", "007", "1.10", "1e3", "0x1F", "no", "True", "30_000"])
def test_text_keeps_its_spelling(tmp_path, text):
    assert read(tmp_path, f"coordination_service:\n  node_id: {text}\n").node_id == text


@pytest.mark.parametrize(
    "setting",
    [
        "database: {connection_string: 5432}",
        "event_bus: {url: 4222}",
        "lock_manager: {postgres: {connection_string: 5432}}",
        "lock_manager: {zookeeper: {connection_string: 2181}}",
        "lock_manager: {zookeeper: {lock_root_path: 7}}",
    ],
)
def test_a_number_is_not_taken_for_an_address(tmp_path, setting):
    with pytest.raises(ConfigError, match=r"config.yaml:2: .* is only a number"):
        read(tmp_path, f"coordination_service:\n  {setting}\n")


def test_quoted_values_have_the_type_of_their_setting(tmp_path):
    text = """\
coordination_service:
  node_id: 3
  performance: {batch_size: "1_000"}
  timeouts: {drain_seconds: '2.5'}
  monitoring: {alerts: {enabled: "false"}}
"""
    config = read(tmp_path, text)
    assert (config.node_id, config.performance.batch_size) == ("3", 1000)
    assert (config.timeouts.drain_seconds, config.monitoring.alerts.enabled) == (2.5, False)
    assert CoordinationConfig.from_mapping({"node_id": 3}, environment={}).node_id == "3"


def test_the_sections_of_the_application_are_left_alone(tmp_path):
    ours = "coordination_service:\n  cluster: shop\n"
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert read(tmp_path, APPLICATION + ours).cluster == "shop"
        assert read(tmp_path, ours + APPLICATION).cluster == "shop"
        loaded = yaml.safe_load(ours + "released: 2026-01-02\n404: not found\n")
        assert CoordinationConfig.from_mapping(loaded, environment={}).cluster == "shop"


def test_a_section_that_is_named_like_a_setting_causes_a_warning(tmp_path):
    text = "coordination_service: {}\ndatabase:\n  connection_string: ${NOT_SET}\n"
    with pytest.warns(RuntimeWarning, match=r"config.yaml:2: database is outside coordination_s"):
        assert read(tmp_path, text).database.connection_string is None


def structure(node):
    if isinstance(node.value, dict):
        return {name: structure(it) for name, it in node.value.items()}
    return [*map(structure, node.value)] if isinstance(node.value, list) else node.spelling


def random_text(chance):
    """Return a document in one of PyYAML's styles, reformatted as people and templates do."""
    words = ["a", "b c", "zk1:2181", "x: y", "#", "it's", "a\nb", "", "-", "\xe4", "http://h/?q"]
    made = []

    def value(depth):
        kind = chance.randrange(5) if depth else 0
        if kind == 4 and made:
            return chance.choice(made)
        if kind in (0, 4):
            return chance.choice(words)
        items = [value(depth - 1) for _ in range(chance.randrange(4))]
        made.append(items if kind == 1 else dict(zip(chance.sample(words, 3), items, strict=False)))
        return made[-1]

    text = yaml.safe_dump(
        {"app": value(2), "coordination_service": {"a": value(3), "b": value(3)}},
        default_flow_style=chance.choice([True, False, None]),
        default_style=chance.choice([None, None, '"', "'", "|", ">"]),
        indent=chance.randint(2, 5),
        width=chance.choice([10, 80]),
        explicit_start=chance.random() < 0.2,
    )
    for old, new in (("[", "[\n"), ("]", "\n]"), ("}", "\n  }"), (", ", ",\n"), ("]", ",]")):
        text = text.replace(old, new) if chance.random() < 0.3 else text
    for new in (" # a comment\n", "\r\n", "\n\n"):
        text = text.replace("\n", new) if chance.random() < 0.2 else text
    return text.rstrip() if chance.random() < 0.3 else text


def test_generated_files_have_the_structure_that_pyyaml_finds(tmp_path):
    chance, path, compared = random.Random(suite.seed()), tmp_path / "config.yaml", 0
    for _ in range(suite.sized(gate=300, long=5_000)):
        text = random_text(chance)
        try:
            expected = yaml.load(text, yaml.BaseLoader)["coordination_service"]
        except (yaml.YAMLError, KeyError):
            continue
        path.write_bytes(text.encode(chance.choice(["utf-8", "utf-8-sig", "utf-16"])))
        root, problems = _engine.read_yaml(str(path), Node)
        assert root is not None, (text, problems)
        if not any("twice" in it[2] for it in problems):
            assert structure(root)["coordination_service"] == expected, text
            compared += 1
    assert compared > 150


LAUGHS = "".join(f"x{it}: &a{it} [{f'*a{it - 1}, ' * 10}]\n" for it in range(1, 10))
SECTIONS = {
    "complex keys": "? [a, b]\n: 1\napp: {[a]: 1, ? {b: c} : 2}\n",
    "an alias as a key": "a: &name x\n*name : 1\napp: {*name : 1}\n",
    "a cycle": "app: &app {again: *app}\n",
    "duplicates": "app: 1\napp: 2\n",
    "depth": f"app: {'[' * 200}{']' * 200}\n",
    "aliases": f"x0: &a0 a\n{LAUGHS}",
    "size": "app:\n" + "".join(f"  key{it}: a value\n" for it in range(30_000)),
    "tags": "app: !!set {a, b}\nother: !Ref [a]\n",
    "a bad merge": "app: {<<: 5}\n",
    "a block at the end": "app: |\n  text",
}


@pytest.mark.parametrize("case", SECTIONS)
def test_no_valid_section_of_the_application_stops_the_service(tmp_path, case):
    assert read(tmp_path, f"coordination_service: {{cluster: x}}\n{SECTIONS[case]}").cluster == "x"


def test_a_section_that_is_named_almost_like_ours_causes_a_warning(tmp_path):
    with pytest.warns(RuntimeWarning, match=r"config.yaml:2: coordination_servce is outside"):
        read(tmp_path, "coordination_service: {}\ncoordination_servce: {}\n")


@pytest.mark.parametrize(
    "line", ["\xa0\xa0journal: a.db\n", "  \xa0journal: a.db\n", "  journal:\xa0a\n  cluster: a\n"]
)
def test_a_no_break_space_is_named(tmp_path, line):
    with pytest.raises(ConfigError, match=r"(yaml:2: .*U\+00A0|U\+00A0\) on line 2)"):
        read(tmp_path, f"coordination_service:\n{line}")
