"""Every setting that locates data or locks, or is a secret, in every spelling of real files."""

import json
import os
import random
import subprocess
from pathlib import Path

import pytest

import suite
from operating.cli_journals import run_forked
from operating.config_files import ROOT, problems_of, read
from servers.server_places import closed_address
from unanimity import (
    ConfigError,
    CoordinationConfig,
    CoordinationService,
    RaftConsensusService,
    UnanimityError,
)
from unanimity._config.keys import KEYS
from unanimity._config.variables import substituted
from unanimity.stores import FileStore, SqliteStore

DATABASE, SECRET = "postgresql://db/shop", "a secret of enough length"
TLS = {"tls.certificate": "c.pem", "tls.key": "k.pem", "tls.authority": "a.pem"}
LOGIN = {"lock_manager.zookeeper.user": "ann", "lock_manager.zookeeper.password": SECRET}
FILES = {
    **TLS,
    "journal": "shop.db",
    "data_dir": "raft",
    **{f"lock_manager.zookeeper.tls_{it}": "z.pem" for it in ("ca", "cert", "key")},
}
PATHS = {**FILES, "lock_manager.zookeeper.lock_root_path": "/locks"}
SECRETS = dict.fromkeys(
    (
        *("secret", "control.token", "control.read_token", "lock_manager.zookeeper.password"),
        *("monitoring.alerts.webhook_url", "monitoring.alerts.webhook_secret"),
    ),
    SECRET,
)
# Each with a valid value.
SETTINGS = {
    **PATHS,
    **SECRETS,
    **LOGIN,
    "database.connection_string": DATABASE,
    "lock_manager.postgres.connection_string": DATABASE,
    "lock_manager.zookeeper.connection_string": "zk1:2181",
    "lock_manager.backend": "local",
    "consensus.algorithm": "local",
    "cluster": "shop",
    "event_bus.backend": "none",
    "event_bus.url": "nats://bus:4222",
    "event_bus.stream": "SHOP",
}
FILE_NAMES = [f"{key.path}_file" for key in KEYS.values() if key.takes_file]
PLACEHOLDERS = (
    *("$THE_NAME_OF_A_VARIABLE", "$(THE_NAME_OF_A_VARIABLE)", "%THE_NAME_OF_A_VARIABLE%"),
    *("{{ THE_NAME_OF_A_VARIABLE }}", "{{.Values.the.variable}}"),
)


def mapping_with(key, value):
    """Set a key, and the keys that it needs."""
    others = next((it for it in (TLS, LOGIN) if key.removesuffix("_file") in it), {})
    tree = {}
    for path, it in {**others, key: value}.items():
        if f"{path}_file" != key:
            *sections, name = path.split(".")
            inner = tree
            for section in sections:
                inner = inner.setdefault(section, {})
            inner[name] = it
    return tree


def file_with(key, spelling):
    def lines(tree, indent):
        for name, it in tree.items():
            yield f"{indent}{name}: {'' if isinstance(it, dict) else it}\n"
            yield from lines(it, indent + "  ") if isinstance(it, dict) else ()

    return ROOT + "".join(lines(mapping_with(key, spelling), "  "))


def value(key, spelling, **variables):
    return read(file_with(key, spelling), **variables).setting(key.removesuffix("_file")).value


def test_the_table_has_every_such_setting():
    strict = {key.path for key in KEYS.values() if key.kind.is_strict}
    assert strict == {*SETTINGS, "consensus.cluster_nodes"}
    assert strict >= {key.path for key in KEYS.values() if key.kind.secrecy}


@pytest.mark.parametrize("key", [*SETTINGS, *FILE_NAMES, "consensus.cluster_nodes"])
def test_a_blank_value_or_a_placeholder_is_rejected(key):
    blank = ("", "# nothing", '""', '" "', "${EMPTY}", "${UNSET:-}", "${UNSET:-${EMPTY}}")
    whole = [*PLACEHOLDERS, *(f"${{UNSET:-{it}}}" for it in PLACEHOLDERS)]
    if key in PATHS or key in FILE_NAMES:
        whole += [f"{it}{rest}" for it in PLACEHOLDERS for rest in ("/shop", ".db", "/${SET}")]
    is_list = key == "consensus.cluster_nodes"
    for spelling in (*blank, *(json.dumps([it] if is_list else it) for it in whole)):
        (problem,) = problems_of(file_with(key, spelling), EMPTY="", SET="x")
        assert f": {key} " in problem and "THE_NAME_OF" not in problem, spelling
        assert spelling in blank or "placeholder" in problem, spelling
    for text in () if is_list else whole:
        with pytest.raises(ConfigError, match="placeholder"):
            CoordinationConfig.from_mapping(mapping_with(key, text), environment={"SET": "x"})


@pytest.mark.parametrize("key", SETTINGS)
def test_variables_and_nested_defaults_give_the_value(key):
    valid = SETTINGS[key]
    assert value(key, "${A:-${B}}", A=valid) == valid
    assert value(key, "${A:-${B}}", A="", B=valid) == valid
    assert value(key, f"'${{A:-${{B:-{valid}}}}}'") == valid
    assert "variable B, which is not set" in problems_of(file_with(key, "${A:-${B}}"))[0]


@pytest.mark.parametrize("key", [it for it in SETTINGS if KEYS[it].default is None])
def test_none_means_unset_and_a_later_source_fills_a_blank(key):
    assert value(key, "", **{KEYS[key].variable: SETTINGS[key]}) == SETTINGS[key]
    if key not in {**TLS, **LOGIN}:
        config = CoordinationConfig.from_mapping(mapping_with(key, None), environment={})
        assert config.setting(key).value is None
        if key in ("database.connection_string", "lock_manager.zookeeper.connection_string"):
            assert "is blank" in problems_of(file_with(key, "null"))[0]
        else:
            assert value(key, "null") is None


@pytest.mark.parametrize("key", [*PATHS, *SECRETS])
@pytest.mark.parametrize("text", PLACEHOLDERS)
def test_what_comes_from_a_variable_or_a_file_is_no_placeholder(key, text, tmp_path):
    assert value(key, "${A}", A=text) == value(key, "x" * 16, **{KEYS[key].variable: text}) == text
    if key in SECRETS:
        (tmp_path / "secret").write_text(text)
        assert value(f"{key}_file", tmp_path / "secret") == text


async def test_such_a_value_reaches_the_service(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = read(ROOT + "  journal: ${A}\n  secret: ${B}\n", A="$shop.db", B=PLACEHOLDERS[0])
    async with CoordinationService.from_config(config, {}, cluster="shop") as service:
        assert service.config.setting("journal").origin == "F:2"
    assert (tmp_path / "$shop.db").is_file()


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("USERPROFILE", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


def from_config(key, path):
    config = CoordinationConfig.from_mapping(mapping_with(key, path), environment={})
    return config.setting(key).value


NODES = [f"a={closed_address()}"]
ARGUMENTS = {
    "journal=": lambda it: CoordinationService({}, journal=it)._journal,
    "data_dir=": lambda it: RaftConsensusService("a", NODES, data_dir=it).data_dir,
    "FileStore": lambda it: FileStore(it)._path,
    "SqliteStore": lambda it: SqliteStore(it)._path,
}


@pytest.mark.parametrize("key", [*FILES, *ARGUMENTS])
def test_a_tilde_is_the_home_folder_unless_a_folder_of_that_name_has_the_data(key, home):
    locate = ARGUMENTS.get(key) or (lambda it: from_config(key, it))
    Path("~").mkdir()
    assert Path(locate("~/shop")) == home / "shop"
    Path("~/old").mkdir()
    Path("~/old/data").touch()
    with pytest.raises(ConfigError, match="has data; move that data"):
        locate("~/old")
    assert Path(locate("./~/new")).absolute() == home.parent / "~" / "new"


@pytest.mark.parametrize("key", ARGUMENTS)
def test_a_path_in_an_argument_does_not_begin_with_a_placeholder(key, home):
    for text in (*PLACEHOLDERS, "${NAME}"):
        with pytest.raises(ConfigError, match="begins with a placeholder"):
            ARGUMENTS[key](f"{text}/shop")
    assert os.listdir() == ["home"]  # noqa: PTH208


def test_defaults_are_expanded_as_a_shell_expands_them():
    chance, variables = random.Random(suite.seed()), {"A": "a}", "B": "", "C": "${A}"}

    def text(depth):
        pieces = ["x", ":", "-", "/", "@", ":-", "${A}", "${B}", "${C}"]
        if depth:
            pieces += [f"${{{name}:-{text(depth - 1)}}}" for name in "ABCD"] * 2
        return "".join(chance.choices(pieces, k=chance.randrange(4)))

    texts = [text(3) for _ in range(200)]
    script = "".join(f'printf "%s\\n" "{it}"\n' for it in texts)
    shell = subprocess.run(["/bin/sh"], input=script, env=variables, text=True, capture_output=True)
    assert [substituted(it, variables) for it in texts] == shell.stdout.splitlines()
    assert substituted("$${A} $$${A} $A $5 }", variables) == "${A} $${A} $A $5 }"


def zookeeper(address):
    return {"lock_manager": {"zookeeper": {"connection_string": address}}}


ONE, TWO = closed_address(), closed_address()
NODE = {"consensus": {"cluster_nodes": [f"a={ONE}"]}}
REJECTED = {
    "chroot after each server": zookeeper(f"{ONE}/app,{TWO}/app"),
    "semicolon": zookeeper(f"{ONE};{TWO}"),
    "backup": zookeeper(f"{ONE}?backup={TWO}"),
    "backup after the chroot": zookeeper(f"{ONE}/app?backup={TWO}"),
    "missing CA": zookeeper(f"{ONE}?tls_ca=missing.pem"),
    "JDBC": {"journal": f"jdbc:postgresql://{ONE}/shop"},
    "quotes": {"journal": f'"postgresql://{ONE}/shop"'},
    "missing folder": {"journal": "missing/shop.db"},
    "folder": {"journal": "."},
    "other file": {"journal": "F"},
    "file as folder": {**NODE, "data_dir": "F/raft"},
    "semicolons": {"journal": "Host=db;Username=ann"},
    "option": {"journal": f"postgresql://{ONE}/shop?sslmode=sometimes"},
    "no address": {"database": {"connection_string": "shop"}},
    "locks": {"lock_manager": {"backend": "postgres", "postgres": {"connection_string": "shop"}}},
    "bus": {"event_bus": {"backend": "postgres", "url": "shop"}},
    "NATS": {"event_bus": {"backend": "nats", "url": f"nats://{ONE}?colour=blue"}},
    "no node": {"consensus": {"cluster_nodes": [f"a={ONE}", f"b={TWO}"]}},
    "host": {"consensus": {"cluster_nodes": ["a=$HOST:7000"]}},
    "listen": {**NODE, "listen": "7000"},
    "certificate": {**NODE, **mapping_with("tls.key", "k.pem")},
    "token": {"control": {"listen": "0", "token": "short"}},
    "port": {"control": {"listen": "70000"}},
    "webhook": {"monitoring": {"alerts": {"webhook_url": "alerts"}}},
}


@pytest.mark.parametrize("case", REJECTED)
async def test_the_check_rejects_what_the_start_rejects(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("F").write_text(json.dumps({"coordination_service": REJECTED[case]}))
    done = run_forked("config", "check", str(tmp_path / "F"))
    assert (done.returncode, done.stderr) == (1, "") and "F:" in done.stdout
    assert os.listdir() == ["F"]  # noqa: PTH208
    with pytest.raises(UnanimityError) as caught:
        async with CoordinationService.from_config("F", {}):
            pass
    assert not caught.value.retryable or "folder" in case


@pytest.mark.parametrize(
    "line",
    ["secret: !s3cret", "control: {token:s3cret}", "tls: {key: '-----BEGIN KEY----- s3cret'}"],
)
def test_a_misplaced_secret_is_not_shown(line):
    assert "s3cret" not in str(problems_of(f"{ROOT}  {line}\n"))


def test_a_secret_in_an_argument_is_literal():
    assert read(ROOT, {"secret": PLACEHOLDERS[0]}).secret == PLACEHOLDERS[0]


async def test_a_command_reads_a_path_as_the_service_does(home):
    async with CoordinationService({}, journal="~/shop.db"):
        pass
    assert run_forked("status", "--journal=~/shop.db").returncode == 0
    done = run_forked("restore", "--journal=$DATABASE_URL", "shop.bak")
    assert done.returncode == 2 and "placeholder" in done.stderr
