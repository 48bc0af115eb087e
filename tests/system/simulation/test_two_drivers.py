"""The heap of virtual time and trio with a virtual clock: the same core decides the same, to the bit of every model."""

import pytest

from netsim.scenario.reading import scenario_of, swarm_of
from tests.netsim.clinic import write_patients
from tests.netsim.conformance.drivers import Setting, play_under_the_heap, play_under_trio
from tests.netsim.virtual.worlds import with_slow


def setting(
    folder, *, speeds, method=None, protocol=None, privacy=None, sampler="static", has_own_task=False, **rounds
):
    scenario = scenario_of(
        {
            "name": "conformance",
            "seeds": [3],
            "peers": {"count": len(speeds)},
            "topology": {"family": {"name": "ring"}, "sampler": {"name": sampler}},
            "protocol": {"name": "rounds", **(protocol or {})},
            "method": {
                "local_steps": 2,
                "batch_size": 8,
                "step": {"name": "sgd", "lr": 0.1, "momentum": 0.5},
                **(method or {}),
            },
            "rounds": {"total": 4, "deadline_s": 4.0, **rounds},
            "privacy": privacy or {},
            "links": {"latency_s": {"name": "uniform", "low": 0.02, "high": 0.05}},
            "world": {"step_s": {"name": "constant", "value": 1.0}, "spread": 0.0},
            **(write_patients(folder) if has_own_task else {}),
        },
        "conformance",
    )
    return Setting(scenario, swarm_of(scenario), speeds, folder)


CASES = {
    "in step": {"speeds": [1.0, 1.0, 1.0, 1.0, 1.0], "quorum": 1.0},
    "at different speeds, all waited for": {"speeds": [1.0, 1.31, 0.77, 1.13, 0.59], "quorum": 1.0},
    "half of them waited for": {"speeds": [1.0, 1.7, 0.6, 1.3, 2.3, 0.9], "quorum": 0.5},
    "a team's own file, with running statistics and dropout": {
        "speeds": [1.0, 1.3, 0.7, 1.1],
        "quorum": 0.5,
        "has_own_task": True,
    },
    "local steps while models travel": {
        "speeds": [1.0, 1.31, 0.77, 1.13],
        "quorum": 1.0,
        "protocol": {"overlap": 0.5},
    },
    "in a byte an entry": {"speeds": [1.0, 1.3, 0.7], "quorum": 1.0, "method": {"codec": {"name": "block-quant"}}},
    "in parts": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 0.5,
        "method": {"codec": {"name": "top-k", "ratio": 0.2}},
    },
    "several exchanges a round": {"speeds": [1.0, 1.3, 0.7, 1.9, 1.1], "quorum": 1.0, "method": {"gossip_steps": 3}},
    "momentum that waits for a window of rounds": {
        "speeds": [1.0, 1.31, 0.77, 1.13],
        "quorum": 0.5,
        "method": {"outer": {"name": "delayed-nesterov", "window": 2}},
    },
    "a fragment in each round, while training goes on": {
        "speeds": [1.0, 1.31, 0.77, 1.13],
        "quorum": 0.0,
        "method": {
            "algorithm": {"name": "streaming-diloco", "momentum": 0.5},
            "codec": {"name": "fragments", "count": 3},
            "weights": {"name": "uniform"},
        },
    },
    "a warm-up and a cosine schedule": {
        "total": 5,
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 0.5,
        "method": {"step": {"name": "adam", "lr": 0.01, "schedule": "cosine", "warmup": 1}},
    },
    "longer rounds as the learning rate falls": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 0.5,
        "method": {
            "step": {"name": "adam", "lr": 0.01, "decay": 0.8},
            "step_count": {"name": "qsr", "a": 0.015, "most": 9},
        },
    },
    "as many local steps as the speed of each device allows": {
        "speeds": [1.0, 1.31, 0.4, 1.13],
        "quorum": 0.5,
        "method": {"local_steps": 5, "step_count": {"name": "dylu", "round_s": 1.2}},
    },
    "another part in each exchange": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "method": {"gossip_steps": 2, "codec": {"name": "random-k", "ratio": 0.3}, "mixer": {"name": "coverage-mean"}},
    },
    "several accelerated exchanges a round, some late": {
        "total": 6,
        "speeds": [1.0, 1.3, 0.7, 9.7, 1.1, 0.9],
        "quorum": 0.5,
        "deadline_s": 2.0,
        "max_age_rounds": 1,
        "method": {
            "gossip_steps": 2,
            "algorithm": {"name": "accelerated-gossip", "second_eigenvalue": 0.8},
            "outer": {"name": "slowmo", "momentum": 0.5},
        },
    },
    "a rule that needs both neighbours, where one may be late": {
        "speeds": [1.0, 1.7, 0.6, 1.3, 2.3, 0.9],
        "quorum": 0.5,
        "method": {"mixer": {"name": "nna", "f": 1}},
    },
    "an exchange in every third round, and a merge of all": {
        "total": 6,
        "speeds": [1.0, 1.31, 0.77, 1.13],
        "quorum": 1.0,
        "protocol": {"schedule": {"name": "every", "rounds": 3, "first": 1}, "merge": 5},
    },
    "late exchanges, several a round, and a merge of all": {
        "total": 6,
        "speeds": [1.0, 1.31, 0.77, 1.13],
        "quorum": 1.0,
        "method": {"gossip_steps": 2, "outer": {"name": "slowmo", "momentum": 0.5}},
        "protocol": {"schedule": {"name": "window", "begin": 4}, "merge": 3},
    },
    "an exchange of all at the end": {
        "total": 6,
        "speeds": [1.0, 1.31, 0.77, 1.13, 0.9],
        "quorum": 1.0,
        "protocol": {"schedule": {"name": "window", "begin": 3}, "group": True},
    },
    "differences of public copies, several exchanges a round": {
        "speeds": [1.0, 1.31, 0.77, 1.13, 0.59],
        "quorum": 1.0,
        "method": {"gossip_steps": 2, "algorithm": {"name": "choco", "codec": {"name": "top-k", "ratio": 0.1}}},
    },
    "differences drawn at random, some late": {
        "speeds": [1.0, 1.3, 0.7, 1.7, 1.1],
        "quorum": 1.0,
        "deadline_s": 1.0,
        "method": {"algorithm": {"name": "choco", "codec": {"name": "random-k", "ratio": 0.3}}},
    },
    "a codec that remembers, and feeds its errors back, some late": {
        "speeds": [1.0, 1.3, 0.7, 1.7, 1.1],
        "quorum": 1.0,
        "deadline_s": 1.0,
        "method": {"codec": {"name": "econtrol", "codec": {"name": "l-greco"}}},
    },
    "copies of model and mean gradient, some late": {
        "speeds": [1.0, 1.3, 0.7, 1.7, 1.1],
        "quorum": 1.0,
        "deadline_s": 1.0,
        "method": {
            "algorithm": {"name": "beer", "codec": {"name": "top-k", "ratio": 0.2}},
            "step": {"name": "sgd", "lr": 0.02},
        },
    },
    "a straggler that catches up with public copies": {
        "total": 6,
        "speeds": [1.0, 9.7, 1.1, 0.9],
        "quorum": 1.0,
        "max_age_rounds": 1,
        "method": {"algorithm": {"name": "choco"}},
    },
    "other random receivers in each round": {
        "speeds": [1.0, 1.31, 0.77, 1.13, 0.59, 0.9],
        "quorum": 0.5,
        "sampler": "epidemic-local",
        "method": {"weights": {"name": "uniform"}},
    },
    "another partner in each round, then a merge along the graph": {
        "speeds": [1.0, 1.31, 0.77, 1.13],
        "quorum": 1.0,
        "sampler": "matching",
        "protocol": {"merge": 2},
    },
    "an estimate of the mean gradient, some late": {
        "speeds": [1.0, 1.3, 0.7, 1.7, 1.1],
        "quorum": 0.5,
        "method": {"algorithm": {"name": "gradient-tracking"}},
    },
    "a straggler among models with ages": {
        "total": 6,
        "speeds": [1.0, 9.7, 1.1, 0.9],
        "quorum": 1.0,
        "max_age_rounds": 1,
        "method": {"algorithm": {"name": "gossip-learning"}},
    },
    "memories of Adam at periods of their own, some late": {
        "speeds": [1.0, 1.3, 0.7, 1.7, 1.1],
        "quorum": 1.0,
        "deadline_s": 1.0,
        "method": {
            "algorithm": {"name": "des-loc", "mean_every": 2, "squares_every": 4},
            "step": {"name": "adam"},
        },
    },
    "progress of others a round late": {
        "speeds": [1.0, 1.3, 0.7, 1.7, 1.1],
        "quorum": 0.0,
        "method": {"algorithm": {"name": "eager"}, "outer": {"name": "diloco", "momentum": 0.5}},
    },
    "masks, a bit an entry": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "method": {"gossip_steps": 2, "algorithm": {"name": "fedcac"}},
    },
    "ranks in the place of models": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "method": {"algorithm": {"name": "frl"}},
    },
    "first weights of each peer's own, running statistics in common": {
        "speeds": [1.0, 1.3, 0.7, 1.1],
        "quorum": 0.5,
        "has_own_task": True,
        "method": {
            "first_weights": "own",
            "mixer": {"name": "variance-corrected", "corrects": "parameters"},
            "weights": {"name": "uniform"},
        },
    },
    "votes, a bit an entry, some late, and models now and then": {
        "total": 6,
        "speeds": [1.0, 1.3, 0.7, 1.7, 1.1],
        "quorum": 1.0,
        "deadline_s": 1.0,
        "method": {
            "algorithm": {"name": "distributed-lion", "model_every": 3},
            "mixer": {"name": "sign-vote"},
            "step": {"name": "sgd", "lr": 0.01},
        },
    },
    "the strongest patterns of momenta, some late, and models now and then": {
        "total": 6,
        "speeds": [1.0, 1.3, 0.7, 1.7, 1.1],
        "quorum": 1.0,
        "deadline_s": 1.0,
        "method": {
            "algorithm": {"name": "decoupled-momentum", "ratio": 0.1, "model_every": 3},
            "step": {"name": "sgd", "lr": 0.01},
        },
    },
    "sparse progress after a warm-up": {
        "total": 6,
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "method": {"algorithm": {"name": "dgc", "ratio": 0.05, "warmup": 1, "model_every": 4}},
    },
    "signs of momenta after a warm-up": {
        "total": 6,
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "method": {
            "algorithm": {"name": "one-bit-adam", "warmup": 2, "model_every": 4},
            "step": {"name": "sgd", "lr": 0.01},
        },
    },
    "tracking in four bits, some late": {
        "total": 6,
        "speeds": [1.0, 1.3, 0.7, 1.7],
        "quorum": 1.0,
        "deadline_s": 1.0,
        "protocol": {"merge": 1},
        "method": {"algorithm": {"name": "vra-dgt", "model_every": 4}},
    },
    "a byte for each gradient, passed on along a ring": {
        "total": 6,
        "speeds": [1.0, 1.31, 0.77, 1.13, 0.59],
        "quorum": 1.0,
        "protocol": {"merge": 2},
        "method": {
            "algorithm": {"name": "one-byte-zo", "remembered": 64, "model_every": 4},
            "step": {"name": "zeroth-order"},
        },
    },
    "rounds hidden in noise, in a byte an entry": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "privacy": {"noise": 0.01},
        "method": {"gossip_steps": 2, "codec": {"name": "block-quant"}},
    },
    "differences of public copies that are hidden in noise": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "privacy": {"noise": 0.01},
        "method": {"algorithm": {"name": "choco"}},
    },
    "weights by what each thinks of the others, some late": {
        "speeds": [1.0, 1.31, 0.77, 1.7, 0.59],
        "quorum": 0.5,
        "method": {
            "contribution": {"name": "fedce"},
            "contribution_every": 2,
            "weights": {"name": "product", "factors": [{"name": "metropolis"}, {"name": "contribution"}]},
        },
    },
    "what models say of public samples": {
        "speeds": [1.0, 1.3, 0.7],
        "quorum": 1.0,
        "method": {"algorithm": {"name": "knfu", "samples": 40, "classes": 10}},
    },
    "sums of embeddings, passed on along a ring": {
        "total": 3,
        "speeds": [1.0, 1.31, 0.77, 1.13, 0.59],
        "quorum": 1.0,
        "protocol": {"merge": 2},
        "method": {"algorithm": {"name": "prototypes", "peers": 5}},
    },
    "a straggler that deadlines leave behind": {
        "total": 6,
        "speeds": [1.0, 9.7, 1.1, 0.9],
        "quorum": 1.0,
        "max_age_rounds": 1,
    },
}


# These cases run the same code of both shells as another case, with a further method. Both sides use the same trainers.
VARIANTS = {
    "in step",
    "at different speeds, all waited for",
    "a team's own file, with running statistics and dropout",
    "in a byte an entry",
    "several exchanges a round",
    "momentum that waits for a window of rounds",
    "a rule that needs both neighbours, where one may be late",
    "late exchanges, several a round, and a merge of all",
    "differences of public copies, several exchanges a round",
    "a codec that remembers, and feeds its errors back, some late",
    "copies of model and mean gradient, some late",
    "a straggler among models with ages",
    "memories of Adam at periods of their own, some late",
    "progress of others a round late",
    "masks, a bit an entry",
    "ranks in the place of models",
    "first weights of each peer's own, running statistics in common",
    "the strongest patterns of momenta, some late, and models now and then",
    "sparse progress after a warm-up",
    "signs of momenta after a warm-up",
    "tracking in four bits, some late",
    "a byte for each gradient, passed on along a ring",
    "rounds hidden in noise, in a byte an entry",
    "what models say of public samples",
    "sums of embeddings, passed on along a ring",
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", with_slow(CASES, VARIANTS))
async def test_both_drivers_give_the_same(case, tmp_path, autojump_clock):
    one = setting(tmp_path, **CASES[case])
    heap = play_under_the_heap(one)
    trio = await play_under_trio(one)
    assert heap.transcripts == trio.transcripts
    assert heap.models == trio.models
    assert heap.digest() == trio.digest()
    assert all(len(lines) >= 4 for lines in heap.transcripts.values())


async def test_a_difference_would_be_seen(tmp_path, autojump_clock):
    """Latency makes a difference that shows in the digest: it is no constant."""
    one = setting(tmp_path, speeds=[1.0, 1.7, 0.6], quorum=0.5, total=2)
    heap = play_under_the_heap(one)
    trio = await play_under_trio(one, slower=10)
    assert heap.digest() != trio.digest()
