"""Loads a vector into a module before each local step, and skips the work that the last step has done already."""

from torch import Tensor, nn

from aggregation.param_space import LARGE_ENTRIES, ParamSpace


class Binding:
    """Parameters and gradients are views of two vectors (`ParamSpace.lend_to`), which usually last for a round.

    A team's code may replace either, so each step checks their addresses.
    """

    def __init__(self, model: nn.Module, space: ParamSpace) -> None:
        self._model = model
        self._space = space
        self._is_small = all(one.kind != "buffer" and one.size < LARGE_ENTRIES for one in space.segments)
        self._parameters: list[tuple[nn.Parameter, int]] = []  # with their offsets in bytes

    def begin_round(self) -> None:
        named, segments = dict(self._model.named_parameters()), self._space.segments
        has_only_views = self._is_small and named.keys() == {one.name for one in segments}
        self._parameters = [(named[one.name], 4 * one.offset) for one in segments] if has_only_views else []

    def load(self, x: Tensor, gradient: Tensor | None) -> None:
        """Give the module the model `x` [D]. Its next gradients accumulate from zero, in `gradient` [D] if possible."""
        if gradient is not None and self.has(x, gradient):
            gradient.zero_()
            return
        self._space.clear_gradients(self._model, gradient)
        self._space.unflatten_(self._model, x)

    def has(self, x: Tensor, gradient: Tensor) -> bool:
        """Return whether all parameters and their gradients are views of these vectors."""
        if not (self._parameters and x.is_cpu and gradient.is_cpu):
            return False
        x_at, gradient_at = x.data_ptr(), gradient.data_ptr()
        return all(
            one.data_ptr() == x_at + offset and one.grad is not None and one.grad.data_ptr() == gradient_at + offset
            for one, offset in self._parameters
        )
