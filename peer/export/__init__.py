"""Exports a trained model for programs that do not have this package.

huggingface   `save_pretrained`: a transformers folder, or a peft folder with only the adapters
safetensors   tensors by name; tied tensors are saved once
state-dict    `torch.save` of `state_dict()`
onnx          the model's graph and weights, for onnxruntime and others

Read `writing.py` first, or `script_folder.py` for the weights of a script. Only the first imports torch.
"""
