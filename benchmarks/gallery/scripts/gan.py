"""A GAN for small images of digits, with an optimizer for each of its two networks. It keeps no checkpoint."""

import torch
from torch import Tensor, nn
from torch.nn.functional import softplus

import murmuration
from benchmarks.gallery.site import Rows, Site

NOISE = 16


def network(width: int) -> nn.ModuleList:
    def layers(inputs: int, outputs: int, activation: nn.Module) -> list[nn.Module]:
        return [nn.Linear(inputs, width), activation, nn.Linear(width, width), activation, nn.Linear(width, outputs)]

    generator = nn.Sequential(*layers(NOISE, 64, nn.ReLU()), nn.Tanh())
    return nn.ModuleList([generator, nn.Sequential(*layers(64, 1, nn.LeakyReLU(0.2)))])


@torch.no_grad()
def distance(model: nn.Module, rows: Rows) -> float:
    """Return the Fréchet distance between the pixels of generated and real images."""
    noise = torch.randn(2000, NOISE, generator=torch.Generator().manual_seed(0))
    made, real = model.get_submodule("0")(noise).double(), rows[0].double()
    one, other = made.T.cov(), real.T.cov()
    common = torch.linalg.eigvals(one @ other).real.clamp(min=0).sqrt().sum()
    return float((made.mean(0) - real.mean(0)).square().sum() + one.trace() + other.trace() - 2 * common)


def descend(optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def train(site: Site) -> None:
    generator, critic = model = site.new_model(network)
    optimizers = [torch.optim.Adam(part.parameters(), 1e-3, betas=(0.5, 0.999)) for part in model]
    with murmuration.join([generator, critic], site.samples, keep=optimizers, batch_size=site.batch_size) as swarm:
        for _ in range(site.epochs):
            for real, _labels in site.batches():
                made = generator(torch.randn(len(real), NOISE))
                descend(optimizers[1], softplus(-critic(real)).mean() + softplus(critic(made.detach())).mean())
                loss = softplus(-critic(made)).mean()
                descend(optimizers[0], loss)
                swarm.step(loss)
    site.save(model, "last")


if __name__ == "__main__":
    train(Site.of_command())
