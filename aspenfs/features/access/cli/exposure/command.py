"""The command `aspen identity exposed`: it gathers the lists, and prints them."""

from dataclasses import asdict
from typing import Final

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, escape_text, flush, print_json
from aspenfs.console.table import aligned
from aspenfs.features.access.cli.exposure import credentials
from aspenfs.features.access.cli.exposure.evidence import Evidence
from aspenfs.features.access.cli.exposure.findings import Exposed, Findings
from aspenfs.features.access.cli.exposure.gaps import find_gaps
from aspenfs.features.access.cli.exposure.secrets import SecretComparison
from aspenfs.features.access.cli.requests import report
from aspenfs.features.access.core.request import JSON

_FAILURES_SHOWN: Final = 3


@click.command(
    epilog="""\b
Examples:
  aspen identity exposed kim
  aspen identity exposed kim --copies

\b
With --json: {"name", "current", "unknown", "credentials", "could_read", "gaps", "notes", "failed"}.
The first four lists have {"path", "fields", "why"}, and the others texts.
The exit code is 1 if a member does not answer, or if you lack a right; the rest is still printed.
"""
)
@click.argument("who")
@click.option("--copies", is_flag=True, help="Read all KV secrets, to find the same values elsewhere.")
@json_option
@click.pass_obj
def exposed(settings: GlobalOptions, who: str, copies: bool, as_json: bool) -> None:
    """List what to rotate after WHO has left.

    It lists the fields whose current values WHO has read or written, the uncertain cases, and the orphan
    tokens, secret IDs, certificates and other people's passwords that WHO has made. If the audit trail has
    gaps, it adds what WHO could read.

    Run it again after rotating: only harmless fields, such as host names, should remain.

    It prints no value. It reads the secrets that WHO has touched with your rights, by audited requests.
    """
    if not who:  # a search would take it for everybody
        raise click.BadParameter("must not be empty", param_hint="WHO")
    findings = Findings(who)
    evidence = Evidence(settings, findings)
    holder = _holder(settings, findings)
    SecretComparison(evidence, findings).run(finds_copies=copies)
    credentials.find_exported_keys(evidence, findings)
    credentials.find_decryptions(evidence, findings)
    credentials.find_batch_tokens(evidence, findings)
    credentials.find_orphans(evidence, holder, findings)
    credentials.find_spared(holder, findings)
    credentials.find_separate_identities(holder, findings)
    credentials.find_passwords(evidence, holder, findings)
    find_gaps(evidence, holder, findings)
    for listed in _sections(findings).values():
        listed.sort(key=lambda exposure: (exposure.path, exposure.why))
    if as_json:
        print_json(asdict(findings))
    else:
        _print(findings)
    flush()
    if findings.failed:
        causes = escape_text("; ".join(findings.failed[:_FAILURES_SHOWN]))
        raise Failure(
            f"the lists may be incomplete ({causes})", advice="fix the cause, and run the command again"
        )


def _holder(settings: GlobalOptions, findings: Findings) -> JSON:
    """Returns the answer of `access.show`, or {} for a name that occurs only in the audit trail."""
    try:
        with findings.examining("sys/access"):
            return dict(report(settings, "access.show", name=findings.name).result)
    except Failure as failure:
        is_path = "/" in findings.name.partition(":")[0]  # which a search accepts too
        if failure.name != errors.NotFound.__name__ or is_path:
            raise
    return {}


def _sections(findings: Findings) -> dict[str, list[Exposed]]:
    return {
        "Still current:": findings.current,
        "Cannot tell:": findings.unknown,
        "Credentials that they have made:": findings.credentials,
        "Could read, by their present rights, where the trail has gaps:": findings.could_read,
    }


def _print(findings: Findings) -> None:
    sections = {title: listed for title, listed in _sections(findings).items() if listed}
    for title, listed in sections.items():
        click.echo(title)
        rows = [
            [*map(escape_text, (exposure.path, " ".join(exposure.fields) or "-", exposure.why))]
            for exposure in listed
        ]
        for line in aligned(rows):
            click.echo(f"  {line}")
    if not sections:
        click.echo(f"the trail shows nothing to rotate for {escape_text(findings.name)}")
    flush()
    for note in (*findings.gaps, *findings.notes):
        click.echo(f"aspen: {escape_text(note)}", err=True)
