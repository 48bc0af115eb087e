"""Evident tokens and passwords are found, and ordinary settings are none. All values are made up."""

import shlex

import pytest

from peer.cli.job.secrets import secret_in_file, secret_in_words

HEX = "0123456789abcdef" * 2 + "01234567"
HUB = "hf_" + "MadeUp" * 6


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yaml", f"# log in with {HUB}"),
        ("a.yaml", "password: hunter2"),
        ("a.yaml", "db:\n  DB_PASSWORD: 'two words'"),
        ("a.yaml", 'password: "!Xk29fq"'),
        ("a.yaml", "password: $3cr3t%"),
        ("a.yaml", "source: Server=db;Uid=study;Pwd=hunter2;"),
        ("a.yaml", "smtp_pass: 123456"),
        ("a.yaml", f"api_key: {{value: {HEX}}}"),
        ("a.yaml", f"wandb_api_key:\n  desc: null\n  value: {HEX}"),
        ("a.yaml", f"token:\n    value: {HEX}"),
        ("a.yaml", f"      - WANDB_API_KEY={HEX}"),
        ("a.yaml", "auth_token: 12345678-abcd-abcd-abcd-123456789abc"),
        ("a.yaml", "aws_secret_access_key: abcd/efgh+ijkl"),
        ("a.yaml", "key: |\n  -----BEGIN OPENSSH " + "PRIVATE KEY-----"),
        ("a.toml", 'password = "MadeUp-password"'),
        ("a.toml", 'url = "postgresql://study:hunter2@db/records"'),
        ("a.json", '{"clientSecret": "made-up-1"}'),
        ("requirements.txt", f"git+https://oauth2:{HEX}@example.org/a.git"),
        ("requirements.txt", f"--extra-index-url https://{HEX}@example.org/simple"),
        ("a.py", f'wandb.login(key="{HEX}")'),
        ("a.py", f'os.environ["HF_TOKEN"] = "{HEX}"'),
        ("a.py", f'os.environ.setdefault("WANDB_API_KEY", "{HEX}")'),
        ("a.py", 'connect(user="study", password="hunter2")'),
        ("a.py", 'password: str = "hunter2"'),
        ("a.py", 'parser.add_argument("--password", type=str, default="hunter2")'),
        ("a.py", f'headers = {{"Authorization": "Bearer {HEX}"}}'),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_secret_is_found(name, text, encoding):
    found = secret_in_file(name, f"\r\n\r\n{text.replace('\n', '\r\n')}\r\n".encode(encoding))
    assert found.endswith(("in line 3", "in line 4"))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yaml", "tokenizer: bert\nmax_tokens: 512\npad_token: '<pad>'\neos_token: endoftext\ntoken: true"),
        ("a.yaml", f"key: val_loss\ncache_key: {HEX}\nrevision: {HEX}\nmask_token: extra_id_0"),
        ("a.yaml", "password: ${oc.env:DB_PASSWORD}\napi_key: ???\nsecret: null\nhf_token: YOUR_TOKEN_HERE"),
        ("a.yaml", "password:\nuser: study\npassword_file: /run/secrets/db\nprivate_key: ~/.ssh/id"),
        ("a.yaml", "api_key:\n  value: null\nforward_pass: full\nsecond_pass: 1000\nuse_secret: false"),
        ("a.yaml", "pwd: /home/study/run\npassword: $DB_PASSWORD\napi_key: !ENV KEY\nsecret: '{{ vault }}'"),
        ("a.yaml", "# The password: never write it here"),
        ("a.toml", 'password = ""\nurl = "postgresql://study:${PASSWORD}@db:5432/records"\napi_key = "xxxx"'),
        ("a.py", 'password = os.environ["DB_PASSWORD"]\ntoken = tokenizer.eos_token\napi_key = args.api_key'),
        ("a.py", 'help = {"password": "The password of the database"}\nPASSWORD = "password"'),
        ("a.py", 'url = f"https://{user}:{password}@{host}"\nif password == "other": pass'),
        ("a.py", 'drop(["PASSWORD", "name"])\nsorted(rows, key="layer1Conv2dWeights")'),
        ("requirements.txt", f"git+ssh://git@example.org/a.git@{HEX}\ntokenizers==0.20\ndetect-secrets==1.5.0"),
    ],
)
def test_an_ordinary_setting_is_no_secret(name, text):
    assert secret_in_file(name, text.encode()) == ""


@pytest.mark.parametrize(
    ("words", "has_secret"),
    [
        (f"--hub {HUB}", True),
        ("--password hunter2", True),
        ("sh -c 'run --password hunter2'", True),
        ("--db-password=hunter2", True),
        (f"--token {HEX}", True),
        (f"--key {HEX}", True),
        (f"logger.api_key={HEX}", True),
        ("--db mysql://study:hunter2@db/records", True),
        ("--tokenizer bert --max-tokens 512 --token cls --password-file db.txt --secret --fast", False),
        (f"--revision {HEX} --password {{data}} --set protocol.secret=true", False),
    ],
)
def test_a_command(words, has_secret):
    assert bool(secret_in_words(["python", "train.py", *shlex.split(words)])) == has_secret
