"""Gather a sharded model's weights and Adam's state with the library's own functions, as a reference for an export."""

import dataclasses
import os

import torch
import torch.distributed as dist

MOMENTS = ("exp_avg", "exp_avg_sq")


def record(step, gather, *arguments):
    """Write the state after `step` steps into the folder WHOLE_STATE, at and right before each multiple of WHOLE_EVERY."""
    if "WHOLE_EVERY" in os.environ and (step + 1) % int(os.environ["WHOLE_EVERY"]) < 2:
        state = {name: tensor.detach().cpu().clone() for name, tensor in gather(*arguments)}
        if dist.get_rank() == 0:
            torch.save(state, f"{os.environ['WHOLE_STATE']}/whole-{step}.pt")


def of_stages(layers):
    gathered = [None] * dist.get_world_size()
    dist.all_gather_object(gathered, layers.state_dict())
    return [entry for state in gathered for entry in state.items()]


def of_fsdp1(model, optimizer):
    from torch.distributed.fsdp import StateDictType

    with model.state_dict_type(model, StateDictType.FULL_STATE_DICT):
        yield from model.state_dict().items()
        local = optimizer.state_dict()
        # One at a time: on CPUs, use_orig_params returns both as views of the same buffer.
        for key in MOMENTS:
            states = {index: {key: state[key]} for index, state in local["state"].items()}
            for name, state in model.optim_state_dict(model, optimizer, local | {"state": states})[
                "state"
            ].items():
                yield f"state.{name}.{key}", state[key]


def of_deepspeed(engine):
    from deepspeed import utils, zero

    model = engine.module
    if engine.zero_optimization_stage() in (1, 2):  # they have linked only the first group's state
        engine.optimizer._relink_hp_params_optimizer_state()
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if parameter.requires_grad:
            yield name, utils.safe_get_full_fp32_param(parameter)
        else:
            with zero.GatheredParameters(parameter):
                yield name, parameter
    for name, parameter in model.named_parameters():
        for key in MOMENTS if parameter.requires_grad else ():
            yield f"state.{name}.{key}", utils.safe_get_full_optimizer_state(parameter, key)


def of_megatron(models, optimizer):
    """Place each rank's elements where Megatron's distributed checkpoint would."""
    wholes, gathered = {}, [None] * dist.get_world_size()
    dist.all_gather_object(
        gathered, [shard for model in models for shard in _megatron_shards(model, optimizer)]
    )
    for shards in gathered:
        for name, shape, place, data in shards:
            whole = wholes.setdefault(name, torch.full(shape, torch.nan))
            whole[place] = whole[place].where(data.isnan(), data)
    for name, whole in wholes.items():
        if "experts.experts" in name:  # they are stacked
            for number, expert in enumerate(whole):
                yield name.replace("experts.experts", f"experts.local_experts.{number}"), expert
        else:
            yield name, whole


def _megatron_shards(model, optimizer):
    entries = model.sharded_state_dict(metadata={"non_homogeneous_layers": True})
    for name, parameter in model.named_parameters():
        for member in optimizer.chained_optimizers:
            if parameter not in member.model_param_gbuf_map:
                continue
            held = member._get_model_param_range_map(parameter)["param"]
            for key in ("param", *MOMENTS):
                data = torch.full(parameter.shape, torch.nan)
                values = member._get_main_param_and_optimizer_states(parameter)[key]
                data.view(-1)[held.start : held.end] = values.detach().cpu()
                entry = entries[name]
                # The entry's key is the name in Transformer Engine's model, which fuses the normalizations.
                label = entry.key.replace("self_attention.linear_qkv.layer_norm_", "input_layernorm.")
                label = label.replace("mlp.linear_fc1.layer_norm_", "pre_mlp_layernorm.")
                label = label if key == "param" else f"state.{label}.{key}"
                if hasattr(entry, "build"):
                    for part in dataclasses.replace(entry, data=data).build():
                        yield label, part.global_shape, part.global_slice(), part.data
                else:
                    yield label, entry.global_shape, entry.global_slice(), data
