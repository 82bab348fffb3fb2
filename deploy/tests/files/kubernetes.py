"""Checks of deploy/kubernetes: the validity of the manifests, and the node that they configure."""

import pathlib

import kubernetes_validate
import yaml

from tools import DEPLOY, run


def manifests() -> list[dict]:
    files = sorted((DEPLOY / "kubernetes").glob("*.yaml"))
    return [manifest for file in files for manifest in yaml.safe_load_all(file.read_text())]


def accepts() -> str:
    """Validates against the published Kubernetes schemas. Unknown fields are errors."""
    latest = kubernetes_validate.latest_version()
    checked = manifests()
    for manifest in checked:
        kubernetes_validate.validate(manifest, latest, strict=True)
    return f"{len(checked)} manifests, Kubernetes {latest}"


def configured(place: pathlib.Path, forebay: pathlib.Path) -> None:
    """The node accepts all settings, so its first error is the missing secret."""
    settings = next(manifest["data"]["forebay.toml"] for manifest in manifests() if manifest["kind"] == "ConfigMap")
    (place / "forebay.toml").write_text(settings.replace("/etc/forebay/secret", str(place)))
    said = run(forebay, "serve", "--config", place / "forebay.toml", status=1)
    assert f"{place}/token" in said, said
