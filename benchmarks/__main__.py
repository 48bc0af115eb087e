"""`python -m benchmarks` lists the benchmarks by topic, with their cost."""

from typing import NamedTuple

SHORT, MEDIUM, LONG = "minutes", "up to an hour", "an hour or more"


class Benchmark(NamedTuple):
    """A program of this package. `needs` names its requirements beyond `make dev`."""

    name: str
    duration: str
    measures: str
    needs: str = ""


TOPICS = {
    "Tables": (
        Benchmark("real_data", SHORT, "sites alone, together and in one place; also examples/kinds", "rdatasets"),
        Benchmark("boosting", MEDIUM, "large tables, beside gradient boosting", "rdatasets"),
        Benchmark("public_tables", MEDIUM, "the first version, beside scikit-learn", "rdatasets"),
        Benchmark("hospitals", MEDIUM, "each recipe on the four hospitals"),
        Benchmark("ordinary_jobs", MEDIUM, "whole jobs of each kind, with daemons"),
    ),
    "Training scripts": (
        Benchmark("gallery", LONG, "ordinary scripts, beside FedAvg", "data"),
        Benchmark("gallery.disturbed", LONG, "scripts whose sites crash, sleep or join late", "data"),
        Benchmark("scripts", MEDIUM, "a script, beside the same network in a Python file", "data"),
        Benchmark("pooled", SHORT, "pooled scales, beside local ones", "data"),
    ),
    "Methods and faults": (
        Benchmark("comparison", MEDIUM, "the default and the named methods under faults"),
        Benchmark("methods", LONG, "the named methods with fitted settings", "data"),
        Benchmark("findings", MEDIUM, "the papers' experiments in the simulator"),
        Benchmark("emulated_methods", LONG, "the methods with daemons, beside their simulation", "root"),
        Benchmark("gossip", MEDIUM, "the default method at any size, beside FedAvg", "data"),
        Benchmark("gossip_daemons", SHORT, "the default method with daemons", "data"),
        Benchmark("unequal_sites", SHORT, "plain gossip at sites of unequal size", "rdatasets"),
        Benchmark("broken_members", MEDIUM, "the bound on a member's change"),
        Benchmark("wrong_labels", SHORT, "the check of labels", "data"),
    ),
    "Slow lines and devices": (
        Benchmark("pace", MEDIUM, "the virtual time to an accuracy", "data"),
        Benchmark("pace_daemons", SHORT, "the same with daemons", "data, root"),
        Benchmark("busy_share", SHORT, "the time in training beside a slow device", "root"),
        Benchmark("codecs", SHORT, "bytes and accuracy of each codec"),
        Benchmark("language", MEDIUM, "the bytes that a language model needs", "data"),
    ),
    "Large models": (
        Benchmark("large", SHORT, "the cost of an exchange"),
        Benchmark("round", MEDIUM, "the stops of a GPT, beside torchft", "torchft"),
        Benchmark("busy_gpu", SHORT, "the time in which a script's loop runs"),
        Benchmark("changes", MEDIUM, "quantized deltas, beside gossip", "data"),
        Benchmark("pieces", MEDIUM, "training during the exchange", "data"),
        Benchmark("race", SHORT, "the time to a loss, beside hivemind", "data, root, hivemind"),
        Benchmark("tuning", LONG, "fine-tuning of pretrained models", "data, models"),
        Benchmark("gpu", SHORT, "memory, waits and copies on a GPU", "a GPU, or tests.gpu"),
    ),
    "Network and shared state": (
        Benchmark("transports", SHORT, "a stream over each transport"),
        Benchmark("transfer", SHORT, "sending a model"),
        Benchmark("transfer_emulated", SHORT, "sending a model over a lossy line", "root"),
        Benchmark("nat_matrix", MEDIUM, "the path between each pair of NAT kinds", "root"),
        Benchmark("membership", SHORT, "failure detection"),
        Benchmark("swarm_state", MEDIUM, "size and speed of the shared state"),
        Benchmark("swarm_life", SHORT, "the time until daemons agree", "root"),
    ),
    "Processor, memory and disk": (
        Benchmark("fedavg", MEDIUM, "a round, beside Flower", "data, Flower"),
        Benchmark("jobs", MEDIUM, "ten short jobs, beside Flower; a daemon after 50 jobs", "Flower"),
        Benchmark("daemon", SHORT, "a daemon's start and idle time"),
        Benchmark("disk_written", SHORT, "the bytes that a device writes"),
        Benchmark("mixing", SHORT, "the mixing rules, beside ByzFL"),
        Benchmark("core_events", SHORT, "the exchange core without training"),
        Benchmark("simulation", SHORT, "the simulator, beside other ones"),
    ),
}


def main() -> None:
    """Print the list."""
    print("Run one with `python -m benchmarks.NAME`. Results: benchmarks/README.md")
    print("The times are rough estimates for all cases on two cores.")
    for topic, benchmarks in TOPICS.items():
        print(f"\n{topic}")
        for one in benchmarks:
            needs = f" (needs {one.needs})" if one.needs else ""
            print(f"  {one.name:19}{one.duration:17}{one.measures}{needs}")


if __name__ == "__main__":
    main()
