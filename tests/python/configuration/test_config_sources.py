"""The table of keys, and the sources: their order, references, and secrets in files."""

from __future__ import annotations

from pathlib import Path

import pytest

from operating.config_files import ROOT, read
from test_config import DESIGN
from unanimity import ConfigError, CoordinationConfig
from unanimity._base.secrets import Secrets
from unanimity._config.keys import KEYS, TABLE
from unanimity._operate.control.endpoint import tokens_of


def test_no_two_keys_share_a_name_a_section_or_a_variable() -> None:
    assert len(KEYS) == len({key.variable for key in TABLE}) == len(TABLE)
    for path in KEYS:
        assert not any(other.startswith(f"{path}.") for other in KEYS), path
        # Such a key could not be told apart from the setting that names a secret's file.
        assert f"{path}_file" not in KEYS


def test_every_default_is_one_that_its_key_takes() -> None:
    defaults = read(ROOT)
    again = CoordinationConfig.from_mapping(defaults.to_mapping(masked=False), environment={})
    assert again == defaults


def test_the_numbers_of_the_original_designs_file_are_the_defaults() -> None:
    config = read(DESIGN)
    given = [setting for setting in config.settings() if setting.where == "F"]
    assert len(given) == 30
    for setting in given:
        default = KEYS[setting.key].default
        assert setting.value == default or default in (None, []), setting.key
    shown = config.setting("database.connection_string").shown
    assert shown == "postgresql://user:***@localhost:5432/memory_os"


def test_a_later_source_wins_and_every_origin_is_known() -> None:
    text = f"{ROOT}  timeouts:\n    prepare_phase_timeout_seconds: 1\n"
    config = read(
        text,
        {"timeouts": {"commit_phase_timeout_seconds": 3}, "node_id": "b", "cluster": "${x}"},
        UNANIMITY_TIMEOUTS_PREPARE_PHASE_TIMEOUT_SECONDS="2",
        UNANIMITY_TIMEOUTS_COMMIT_PHASE_TIMEOUT_SECONDS="2.5",
        UNANIMITY_CONSENSUS_CLUSTER_NODES="a=h:1, b=h:2",
        UNANIMITY_NODE_ID="",
    )
    found = {setting.key: (setting.value, setting.origin) for setting in config.settings()}
    prepare = "timeouts.prepare_phase_timeout_seconds"
    assert found[prepare] == (2, "UNANIMITY_TIMEOUTS_PREPARE_PHASE_TIMEOUT_SECONDS")
    assert found["timeouts.commit_phase_timeout_seconds"] == (3, "argument")
    assert found["performance.batch_size"] == (50, "default")
    assert (found["cluster"], found["node_id"]) == (("${x}", "argument"), ("b", "argument"))
    assert config.consensus.cluster_nodes == ["a=h:1", "b=h:2"]
    assert read(text).setting(prepare).origin == "F:3"


def test_variables_take_the_kind_of_their_key_and_never_become_other_settings() -> None:
    text = (
        ROOT + '  performance: {batch_size: "${SIZE}", batch_timeout_ms: "${NONE:-9}"}\n'
        "  cluster: ${NAME}\n  data_dir: ${TRICK}\n  insecure: ${ON}\n  journal: $${NAME}-${SIZE}\n"
    )
    config = read(text, SIZE="7", NAME="12345", TRICK="x\n  node_id: other", ON="false")
    assert (config.performance.batch_size, config.performance.batch_timeout_ms) == (7, 9)
    assert (config.cluster, config.journal) == ("12345", "${NAME}-7")
    assert (config.data_dir, config.node_id) == ("x\n  node_id: other", None)
    assert config.insecure is False


def test_a_mapping_is_read_as_a_file_is() -> None:
    inner = {"journal": "${N}.db", "cluster": "c"}
    for mapping in (inner, {"coordination_service": inner}):
        config = CoordinationConfig.from_mapping(mapping, environment={"N": "x"})
        assert (config.journal, config.setting("cluster").where) == ("x.db", "mapping")


@pytest.mark.parametrize("content", [b"%s\n", b"%s\n\n", b"%s \n", b"\r\n %s\t\r\n\r\n"])
def test_a_secret_is_read_from_its_file_without_whitespace(content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_bytes(content % b"0123456789abcdef")
    assert Secrets.of_file(path).all() == (b"0123456789abcdef",)
    for config in (
        read(f"{ROOT}  secret_file: {path}\n"),
        read(ROOT, UNANIMITY_SECRET_FILE=str(path)),
        read(ROOT + "  secret_file: ${HERE}\n", HERE=str(path)),
    ):
        setting = config.setting("secret")
        assert (setting.value, setting.shown) == ("0123456789abcdef", "***")
        assert setting.through == str(path)
        assert "0123456789" not in repr(config)


def test_a_token_of_several_lines_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.write_text("the-new-token-of-the-console\nthe-old-token-of-the-console\n")
    with pytest.raises(ConfigError, match="several lines"):
        tokens_of(read(ROOT, UNANIMITY_CONTROL_TOKEN_FILE=str(path)))


def test_yaml_anchors_are_resolved() -> None:
    timeouts = read(
        f"x-long: &long 77\n{ROOT}  timeouts:\n"
        "    prepare_phase_timeout_seconds: *long\n    commit_phase_timeout_seconds: *long\n"
    ).timeouts
    assert timeouts.prepare_phase_timeout_seconds == timeouts.commit_phase_timeout_seconds == 77


def test_an_empty_value_or_section_is_one_that_was_left_out() -> None:
    config = read(f"{ROOT}  timeouts:\n  node_id:\n  retention:\n    finished_days: null\n")
    assert config.setting("node_id").where == "default"
    # Here, null has a special meaning.
    assert config.retention.finished_days is None
    assert read(ROOT).retention.finished_days == 30


def test_a_file_that_powershell_wrote_is_read(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_bytes("a secret of some length\r\n".encode("utf-16"))
    text = f"{ROOT}  journal: Z\u00fcrich.db\n  control:\n    token_file: {token}\n"
    config = read(text.replace("\n", "\r\n").encode("utf-16"))
    assert (config.journal, config.control.token) == ("Z\u00fcrich.db", "a secret of some length")


@pytest.mark.parametrize(
    ("path", "word"), [(key.path, word) for key in TABLE for word in key.kind.words]
)
def test_the_words_of_every_choice_may_be_in_capitals(path: str, word: str) -> None:
    try:
        found = read(ROOT, **{KEYS[path].variable: word.upper()}).setting(path).value
    except ConfigError as error:
        # Some words need other settings, which the problem names.
        found = error.problems[0].message.removeprefix("is ").partition(",")[0]
    assert found == word
