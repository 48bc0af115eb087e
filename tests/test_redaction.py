"""A command that is handed on has no secrets and no local folders, and keeps its hyperparameters."""

import shlex

import pytest

from peer.redaction import without_folders, without_secrets


@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("--token abc --lr 1", "--token *** --lr 1"),
        ("--hf_token=abc", "--hf_token=***"),
        ("--apiKey abc", "--apiKey ***"),
        ("--db-pass -abc", "--db-pass ***"),
        ("--client-secret-id abc", "--client-secret-id ***"),
        ("+db.password=a,b lr=1", "+db.password=*** lr=1"),
        ("postgres://ann:p@ss@db/rows", "postgres://***@db/rows"),
        ("https://store/rows.csv?sv=1&x=abc", "https://store/rows.csv?***"),
        ("""'{"api_key":"abc"}'""", '{"api_key":***'),
        (f"--login hf_{'a' * 34}", "--login ***"),
    ],
)
def test_secrets_are_masked(typed, shown):
    assert " ".join(without_secrets(shlex.split(typed))) == shown


def test_other_options_stay():
    typed = "--tokenizer bert --max-tokens 128 --use-auth-token --passes 2 --path a --bypass=1 hf_cache_of_all_models"
    assert list(without_secrets(typed.split())) == typed.split()


@pytest.mark.parametrize(
    ("word", "shown"),
    [
        ("/home/ann/ward 3/rows.csv", ".../rows.csv"),
        ("--data=~/ward/images/", "--data=.../images/"),
        ("/a/one.csv,/b/two.csv", ".../one.csv,.../two.csv"),
        ("s3://clinic/ward/rows.csv", ".../rows.csv"),
        ("google/bert-base", "google/bert-base"),
        ("--split=1/5", "--split=1/5"),
    ],
)
def test_only_absolute_paths_are_shortened(word, shown):
    assert without_folders(word) == shown
