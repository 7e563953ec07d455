"""The `simulate check`, `simulate schema` and `simulate list` commands."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from rehearsal.simulator.cli.command_io import load_plan, print_report
from rehearsal.simulator.cli.options import debug_option, json_option, set_option
from rehearsal.simulator.errors import PlanError

if TYPE_CHECKING:
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

# Spelled out here so that `--help` need not import the catalogues.
_CATEGORIES = (
    *("models", "devices", "links", "topologies", "schemes", "profiles", "regions"),
    *("libraries", "algorithms", "examples", "notebooks", "keys"),
)


@click.command()
@click.argument("plans", metavar="PLAN.toml...", nargs=-1, required=True)
@set_option
@debug_option
@click.pass_context
def check(ctx: click.Context, plans: Sequence[str], changes: Sequence[str]) -> None:
    """Check plans for errors without running a prediction."""
    num_invalid = 0
    for path in plans:
        try:
            plan = load_plan(path, changes)
        except PlanError as error:
            click.echo(str(error), err=True)
            num_invalid += 1
        else:
            click.echo(f"{path}: no errors; {_summarize_plan(plan)}")
    if num_invalid:
        ctx.exit(PlanError.exit_code)


def _summarize_plan(plan: Plan | CollectivePlan | SimilaritySearchPlan) -> str:
    """Describe a plan's workload and hardware in one phrase."""
    from rehearsal.simulator.planning.hardware.node_devices import (
        count_nodes_by_device,
        has_mixed_devices,
    )
    from rehearsal.simulator.planning.plan import Plan
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan

    if isinstance(plan, Plan):
        cluster = plan.cluster
        hardware = f"{plan.world_size} x {cluster.device}"
        if has_mixed_devices(cluster):
            hardware = " + ".join(
                f"{num_nodes * cluster.gpus_per_node} x {device.name}"
                for device, num_nodes in count_nodes_by_device(cluster)
            )
        return f"{plan.build_model().name} on {hardware}"
    if isinstance(plan, CollectivePlan):
        return f"{plan.collective.pattern} on {plan.num_ranks} x {plan.cluster.device}"
    vectors = f"{plan.similarity_search.vectors:,.0f} vectors"
    return f"{vectors} on {plan.cluster.num_devices} x {plan.cluster.device}"


@click.command()
@click.option(
    "--markdown", is_flag=True, help="Print the reference of all plan keys as Markdown instead."
)
def schema(markdown: bool) -> None:
    """Print the JSON Schema of plan files, for editor completion."""
    if markdown:
        from rehearsal.simulator.cli.plan_key_reference import key_reference

        click.echo(key_reference(), nl=False)
        return
    import json

    from rehearsal.simulator.cli.plan_json_schema import json_schema

    click.echo(json.dumps(json_schema(), indent=2, allow_nan=False))


@click.command(name="list")
@click.argument("kind", type=click.Choice(_CATEGORIES), required=False)
@json_option
def list_(kind: str | None, as_json: bool) -> None:
    """List the built-in models, devices, links and other presets.

    Current models and hardware come first, and --json has further columns. Without an argument,
    list the categories.
    """
    from rehearsal.simulator.output.reporting.catalogue_listing import catalog

    print_report(catalog(kind), as_json=as_json)
