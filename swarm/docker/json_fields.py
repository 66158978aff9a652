"""Tables that map the fields of SwarmKit's messages to the JSON keys of Docker's API.

Each form lists the keys of a JSON object in Docker's order:

- ``StopGracePeriod``: the field ``stop_grace_period``.
- ``DriverOpts=driver_attachment_opts``: a field whose name differs.
- ``Labels!``: present even if it is empty.
- ``Consistency?``: an enumeration that is left out while it has its first value, or a duration for
  which Docker makes no difference between zero and absent.
- ``CACert=ca_cert~``: bytes that are text; others are base64.
- ``*annotations``: the keys of the nested message, on the same level.
- ``Mode:ServiceMode``: an object with fields of the same message, in the form ``ServiceMode``.

Every field of these messages is in its form or in ``UNLISTED``; a test checks that.
``ServiceAnnotations`` of a task is our addition: it saves the ``swarm`` command a call for each
service.

Source: moby ``api/types/swarm``.
"""

from __future__ import annotations

import re
from typing import Final

_WORD_BOUNDARY: Final = re.compile(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")

FORMS: Final = {
    # Parts of all objects
    "Meta": "Version! CreatedAt! UpdatedAt!",
    "Version": "Index",
    "Annotations": "Name Labels!",
    "Driver": "Name Options",
    "NodeTLSInfo": "TrustRoot~ CertIssuerSubject CertIssuerPublicKey",
    "Platform": "Architecture OS=os",
    "Resources": "NanoCPUs=nano_cpus MemoryBytes GenericResources=generic",
    "GenericResource": "NamedResourceSpec DiscreteResourceSpec",
    "NamedGenericResource": "Kind Value",
    "DiscreteGenericResource": "Kind Value",
    # The cluster
    "ClusterSpec": (
        "*annotations Orchestration! Raft! Dispatcher! CAConfig=ca_config! TaskDefaults!"
        " EncryptionConfig!"
    ),
    "OrchestrationConfig": "TaskHistoryRetentionLimit!",
    "RaftConfig": (
        "SnapshotInterval KeepOldSnapshots! LogEntriesForSlowFollowers ElectionTick! HeartbeatTick!"
    ),
    "DispatcherConfig": "HeartbeatPeriod?",
    "CAConfig": (
        "NodeCertExpiry? ExternalCAs=external_cas SigningCACert=signing_ca_cert~"
        " SigningCAKey=signing_ca_key~ ForceRotate"
    ),
    "ExternalCA": "Protocol URL=url! Options CACert=ca_cert~!",
    "TaskDefaults": "LogDriver",
    "EncryptionConfig": "AutoLockManagers!",
    # Nodes
    "Node": "ID=id! *meta Spec! Description! Status! ManagerStatus",
    "NodeSpec": "*annotations Role=desired_role Availability",
    "NodeDescription": "Hostname Platform! Resources! Engine! TLSInfo=tls_info!",
    "EngineDescription": "EngineVersion Labels Plugins",
    "PluginDescription": "Type Name",
    "NodeStatus": "State Message Addr",
    "ManagerStatus": "Leader Reachability Addr",
    # Networks, as tasks show them
    "Network": "ID=id! *meta Spec! DriverState! IPAMOptions=ipam",
    "NetworkSpec": (
        "*annotations DriverConfiguration=driver_config IPv6Enabled=ipv6_enabled Internal"
        " Attachable Ingress IPAMOptions=ipam"
    ),
    "IPAMOptions": "Driver! Configs",
    "IPAMConfig": "Subnet Range Gateway",
    # Services
    "Service": "ID=id! *meta Spec! PreviousSpec Endpoint! UpdateStatus JobStatus Stopped",
    "JobStatus": (
        "JobIteration! LastExecution NextExecution Running LastResult"
        " LastError LastFinished LastSuccess Paused"
    ),
    "ServiceSpec": (
        "*annotations TaskTemplate=task! Mode:ServiceMode UpdateConfig=update"
        " RollbackConfig=rollback EndpointSpec=endpoint"
    ),
    "ServiceMode": "Replicated Global ReplicatedJob GlobalJob",
    "ReplicatedService": "Replicas!",
    "ReplicatedJob": "MaxConcurrent! TotalCompletions!",
    "GlobalService": "",
    "GlobalJob": "",
    "UpdateConfig": "Parallelism! Delay? FailureAction Monitor? MaxFailureRatio! Order",
    "UpdateStatus": "State StartedAt CompletedAt Message",
    "Endpoint": "Spec! Ports VirtualIPs=virtual_ips",
    "EndpointSpec": "Mode Ports",
    "PortConfig": "Name Protocol TargetPort PublishedPort PublishMode",
    "VirtualIP": "NetworkID=network_id Addr",
    # Tasks
    "Task": (
        "ID=id! *meta *annotations ServiceAnnotations Spec! ServiceID=service_id Slot"
        " NodeID=node_id Status! DesiredState"
        " NetworksAttachments=networks GenericResources=assigned_generic_resources JobIteration"
    ),
    "TaskSpec": (
        "ContainerSpec=container NetworkAttachmentSpec=attachment Resources RestartPolicy=restart"
        " Placement Networks LogDriver ForceUpdate!"
    ),
    "NetworkAttachmentSpec": "ContainerID=container_id!",
    "ResourceRequirements": "Limits Reservations SwapBytes MemorySwappiness",
    "RestartPolicy": "Condition Delay MaxAttempts! Window",
    "Placement": "Constraints Preferences MaxReplicas Platforms",
    "PlacementPreference": "Spread",
    "SpreadOver": "SpreadDescriptor!",
    "NetworkAttachmentConfig": "Target Aliases DriverOpts=driver_attachment_opts",
    "NetworkAttachment": "Network! Addresses",
    "TaskStatus": "Timestamp! State Message Err ContainerStatus=container PortStatus!",
    "ContainerStatus": "ContainerID=container_id! PID=pid! ExitCode!",
    "PortStatus": "Ports",
    # Secrets and configs
    "Secret": "ID=id! *meta Spec!",
    "SecretSpec": "*annotations Data Driver Templating",
    "Config": "ID=id! *meta Spec!",
    "ConfigSpec": "*annotations Data Templating",
    # Containers
    "ContainerSpec": (
        "Image Labels Command Args Hostname Env Dir User Groups Privileges Init StopSignal TTY=tty"
        " OpenStdin ReadOnly Mounts StopGracePeriod Healthcheck Hosts DNSConfig=dns_config"
        " Secrets Configs Isolation Sysctls CapabilityAdd CapabilityDrop Ulimits OomScoreAdj"
    ),
    "Privileges": (
        "CredentialSpec SELinuxContext=selinux_context Seccomp AppArmor=apparmor NoNewPrivileges!"
    ),
    "CredentialSpec": "Config! File! Registry!",
    "SELinuxContext": "Disable! User! Role! Type! Level!",
    "SeccompOptions": "Mode Profile",
    "AppArmorOptions": "Mode",
    "Mount": "Type Source Target ReadOnly Consistency? BindOptions VolumeOptions TmpfsOptions",
    "BindOptions": (
        "Propagation NonRecursive CreateMountpoint ReadOnlyNonRecursive ReadOnlyForceRecursive"
    ),
    "VolumeOptions": "NoCopy Labels Subpath DriverConfig",
    "TmpfsOptions": "SizeBytes Mode",
    "HealthConfig": "Test Interval? Timeout? StartPeriod? StartInterval? Retries",
    "DNSConfig": "Nameservers Search Options",
    "Ulimit": "Name! Hard! Soft!",
    "SecretReference": "File SecretID=secret_id! SecretName!",
    "ConfigReference": "File Runtime ConfigID=config_id! ConfigName!",
    "FileTarget": "Name! UID=uid! GID=gid! Mode!",
    "RuntimeTarget": "",
    # Commands without an image
    "Process": "Args=argv! Env! Dir=cwd! Hostname! User ReadOnly Mounts",
}

UNLISTED: Final = {
    # swarm.docker.convert puts these elsewhere, or changes their type.
    "ContainerSpec": "pids_limit pull_options",  # the registry's password is never shown
    "NetworkSpec": "network",
    "Process": "pids_limit",
    "ServiceSpec": "networks",
    "TaskSpec": "generic resource_references",
    "TmpfsOptions": "options",
    # Docker's API does not have these.
    "Annotations": "indices",
    "ClusterSpec": "acceptance_policy",
    "IPAMConfig": "family reserved",
    "NetworkAttachmentConfig": "addresses",
    "NodeSpec": "membership",
}
"""Protobuf fields that are deliberately missing from ``FORMS``, by message type."""

OTHER_KEYS: Final = {
    "Mount": "ImageOptions ClusterOptions",
    "Resources": "Pids",
    "ServiceSpec": "Networks",
    "TaskSpec": "Runtime PluginSpec ProcessSpec GenericSpec",
    "TmpfsOptions": "Options",
}
"""JSON request keys without a matching protobuf field, by message type.

:mod:`swarm.docker.convert` handles or rejects them.
"""


def snake_case(name: str) -> str:
    """Convert a name such as ``ExternalCAProtocol`` to ``external_ca_protocol``."""
    return _WORD_BOUNDARY.sub("_", name).lower()
