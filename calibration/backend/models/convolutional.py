"""Torch modules for the operators of CNNs, LSTMs and DLRM."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.backend.models.tensor_options import TensorOptions
from rehearsal.models.elementwise.elementwise_functions import Contrast, Normalisation, Pool
from rehearsal.models.operators import Convolution, LocallyConnected, Lstm

_EPSILON = 1e-5  # keeps square roots and divisions finite at zero


class ConvolutionModule(nn.Conv2d):
    """A convolution whose groups may share the channels of a smaller input.

    The model does not store LeNet's connection table, so group g reads consecutive channels from
    channel g on, cyclically.
    """

    def __init__(self, operator: Convolution, tensor_options: TensorOptions) -> None:
        super().__init__(
            operator.channels_in,
            operator.channels_out,
            operator.kernel_size,
            stride=operator.stride,
            padding=operator.padding,
            groups=operator.groups,
            bias=operator.bias,
            **tensor_options._asdict(),
        )
        self.operator = operator

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        if inputs.shape[1] < self.in_channels:
            group_starts = torch.arange(self.groups, device=inputs.device)
            offsets = torch.arange(self.in_channels // self.groups, device=inputs.device)
            channel_indices = (group_starts[:, None] + offsets) % inputs.shape[1]
            inputs = inputs.index_select(1, channel_indices.flatten())
        return super().forward(inputs)


class LocallyConnectedModule(nn.Module):
    """A locally connected layer, as a batched matmul over the output positions.

    Fields:
        output_size: Height and width of this rank's part of the output. Weights for further
            positions are padding.
    """

    def __init__(self, operator: LocallyConnected, tensor_options: TensorOptions) -> None:
        super().__init__()
        fan_in = operator.channels_in * operator.window.size**2
        shape = operator.num_positions, fan_in, operator.channels_out
        self.weight = nn.Parameter(torch.empty(shape, **tensor_options._asdict()))
        self.operator = operator
        self.output_size = operator.output_size

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        """Multiply each output position's input window by that position's own weights."""
        window = self.operator.window
        patches = functional.unfold(inputs, window.size, stride=window.stride)
        weight = self.weight
        num_positions = patches.shape[2]
        # Weights are padded to the largest patch, so a smaller patch uses only a prefix.
        local_weight = weight if len(weight) == num_positions else weight[:num_positions]
        outputs = torch.bmm(patches.permute(2, 0, 1), local_weight)
        return torch.unflatten(outputs.permute(1, 2, 0), 2, self.output_size)


class BatchNormModule(nn.BatchNorm2d):
    """Batch norm without running statistics, since the model is never evaluated."""

    def __init__(self, function: Normalisation, tensor_options: TensorOptions) -> None:
        super().__init__(function.width, track_running_stats=False, **tensor_options._asdict())


class InstanceNormModule(nn.Module):
    """Instance norm without affine parameters."""

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        return functional.instance_norm(inputs)


class PoolModule(nn.Module):
    """A 2-D pooling. Several inputs are first concatenated along the channels."""

    def __init__(self, function: Pool) -> None:
        super().__init__()
        self.function = function

    @override
    def forward(self, *inputs: Tensor) -> Tensor:
        feature_maps = torch.cat(inputs, dim=1) if len(inputs) > 1 else inputs[0]
        function = self.function
        window = (function.kernel_size, function.stride, function.padding)
        match function.kind:
            case "max":
                return functional.max_pool2d(feature_maps, *window, ceil_mode=function.ceil_mode)
            case "average":
                return functional.avg_pool2d(feature_maps, *window)
            case "l2":
                means = functional.avg_pool2d(feature_maps.square(), *window)
                return (means * function.kernel_size**2 + _EPSILON).sqrt()
            case "scaled":
                return functional.avg_pool2d(feature_maps, *window) * function.kernel_size**2


class ScaledPoolModule(PoolModule):
    """A sum pooling with a trainable weight and bias per channel."""

    def __init__(self, function: Pool, tensor_options: TensorOptions) -> None:
        super().__init__(function)
        channels = function.channels
        self.weight = nn.Parameter(torch.empty(channels, **tensor_options._asdict()))
        self.bias = nn.Parameter(torch.empty(channels, **tensor_options._asdict()))

    @override
    def forward(self, *inputs: Tensor) -> Tensor:
        sums = super().forward(*inputs)
        return sums * self.weight[:, None, None] + self.bias[:, None, None]


class ContrastNormModule(nn.Module):
    """Local contrast normalisation."""

    def __init__(self, function: Contrast) -> None:
        super().__init__()
        self.window_size = function.window_size

    @override
    def forward(self, feature_maps: Tensor) -> Tensor:
        """Subtract the local mean and divide by the local standard deviation."""
        centred = feature_maps - self._local_mean(feature_maps)
        return centred / (self._local_mean(centred.square()) + _EPSILON).sqrt()

    def _local_mean(self, feature_maps: Tensor) -> Tensor:
        """Return the mean over all channels and a window around each position."""
        return self.window_mean(feature_maps.mean(1, keepdim=True))

    def window_mean(self, values: Tensor) -> Tensor:
        """Return the mean of one channel over a window around each position."""
        return functional.avg_pool2d(
            values, self.window_size, 1, self.window_size // 2, count_include_pad=False
        )


class LstmModule(nn.LSTM):
    """One LSTM layer that returns only its output sequence."""

    def __init__(self, operator: Lstm, tensor_options: TensorOptions) -> None:
        super().__init__(
            operator.input_size, operator.hidden_size, batch_first=True, **tensor_options._asdict()
        )
        self.operator = operator

    @override
    def forward(self, sequence: Tensor) -> Tensor:
        """Return the outputs of all time steps."""
        outputs: Tensor = super().forward(sequence)[0]
        return outputs


class ConcatenateModule(nn.Module):
    """Concatenation along the channel dimension."""

    @override
    def forward(self, *inputs: Tensor) -> Tensor:
        return torch.cat(inputs, dim=1)


class UpsampleModule(nn.Module):
    """Nearest-neighbour upsampling."""

    @override
    def forward(self, feature_maps: Tensor) -> Tensor:
        """Double the height and width."""
        return functional.interpolate(feature_maps, scale_factor=2)


class ShiftModule(nn.Module):
    """Shifts feature maps by one pixel up and left, padding them with zeros."""

    @override
    def forward(self, feature_maps: Tensor) -> Tensor:
        return functional.pad(feature_maps[:, :, 1:, 1:], (0, 1, 0, 1))


class StackModule(nn.Module):
    """Stacks DLRM's dense vector and embeddings into one matrix per sample."""

    @override
    def forward(self, *vectors: Tensor) -> Tensor:
        """Stack the vectors into a tensor of shape (batch, vectors, embedding_dim)."""
        return torch.stack(vectors, dim=1)


class LowerTriangleModule(nn.Module):
    """Appends the lower triangle of DLRM's dot products to the dense vector."""

    @override
    def forward(self, dot_products: Tensor, dense: Tensor) -> Tensor:
        """Return the dense vector followed by the dot product of each distinct pair of vectors."""
        num_vectors = dot_products.shape[1]
        rows, columns = torch.tril_indices(num_vectors, num_vectors, -1, device=dot_products.device)
        return torch.cat((dense, dot_products[:, rows, columns]), dim=1)


class RbfOutputModule(nn.Module):
    """LeNet's output layer: squared distances to a fixed ±1 code per class.

    The published codes are images of characters. These arbitrary ones cost the same.
    """

    def __init__(self, num_classes: int) -> None:
        super().__init__()
        self.num_classes = num_classes

    @override
    def forward(self, features: Tensor) -> Tensor:
        """Return the squared distance from the features to each class's fixed code vector."""
        num_features = features.shape[1]
        feature_indices = torch.arange(num_features, device=features.device)
        class_indices = torch.arange(1, self.num_classes + 1, device=features.device)
        codes = ((class_indices[:, None] * feature_indices) % 7 < 3).to(features.dtype) * 2 - 1
        return (features[:, None] - codes).square().sum(-1)
