"""Exports a trained model for programs that do not have this package.

huggingface   `save_pretrained`: a transformers folder, or a peft folder with only the adapters
safetensors   tensors by name; tied tensors are saved once
state-dict    `torch.save` of `state_dict()`
onnx          the model's graph and weights, for onnxruntime and others

A member that does not train exports a script's model without the buffers of its loss. It cannot export a model with
personal layers, because that needs a checkpoint. An exported `predict.py` reads a whole table into memory.

Read `writing.py` first, or `script_folder.py` for the weights of a script. Only the first imports torch.
"""
