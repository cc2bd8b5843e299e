"""The fields that ``filter=`` can select in each kind of response. No I/O.

Service mesh fields are listed although no service has them, because clients use them to exclude proxies.
"""

from typing import Any, Final

from discovery.integrations.consul.protocol.filter import STRING_LIST, STRING_MAP, ListOf, MapOf


def _strings(names: str) -> dict[str, Any]:
    return dict.fromkeys(names.split(), str)


_WEIGHTS: Final = {"Passing": int, "Warning": int}
_ADDRESSES: Final = MapOf({"Address": str, "Port": int})
_PORTS: Final = ListOf({"Name": str, "Port": int, "Default": bool})
_LOCALITY: Final = _strings("Region Zone")
_TENANCY: Final = _strings("Namespace Partition PeerName")
_CONNECT: Final = {"Native": bool}
_UPSTREAM: Final = {
    **_strings("DestinationType DestinationNamespace DestinationPartition DestinationPeer DestinationName Datacenter"),
    **_strings("LocalBindAddress LocalBindSocketPath LocalBindSocketMode"),
    "LocalBindPort": int,
    "MeshGateway": {"Mode": str},
}
_PROXY: Final = {
    **_strings("DestinationServiceName DestinationServiceID LocalServiceAddress LocalServiceSocketPath"),
    **_strings("Mode MutualTLSMode"),
    "LocalServicePort": int,
    "Upstreams": ListOf(_UPSTREAM),
    "MeshGateway": {"Mode": str},
    "TransparentProxy": {"OutboundListenerPort": int, "DialedDirectly": bool},
    "Expose": {
        "Checks": bool,
        "Paths": ListOf(
            {**_strings("Path Protocol"), "ListenerPort": int, "LocalPathPort": int, "ParsedFromCheck": bool}
        ),
    },
}

SERVICE: Final[dict[str, Any]] = {
    **_strings("Kind ID Service Address SocketPath Datacenter"),
    **_TENANCY,
    "Tags": STRING_LIST,
    "TaggedAddresses": _ADDRESSES,
    "Meta": STRING_MAP,
    "Port": int,
    "Ports": _PORTS,
    "Weights": _WEIGHTS,
    "EnableTagOverride": bool,
    "Locality": _LOCALITY,
    "Proxy": _PROXY,
    "Connect": _CONNECT,
}
NODE: Final[dict[str, Any]] = {
    **_strings("ID Node Address Datacenter Partition PeerName"),
    "TaggedAddresses": STRING_MAP,
    "Meta": STRING_MAP,
    "Locality": _LOCALITY,
}
CHECK: Final[dict[str, Any]] = {
    **_strings("Node CheckID Name Status Notes Output ServiceID ServiceName Type Interval Timeout"),
    **_TENANCY,
    "ServiceTags": STRING_LIST,
    "ExposedPort": int,
}
CATALOG: Final[dict[str, Any]] = {
    **_strings("ID Node Address Datacenter ServiceKind ServiceID ServiceName ServiceAddress ServiceSocketPath"),
    **_TENANCY,
    "TaggedAddresses": STRING_MAP,
    "NodeMeta": STRING_MAP,
    "ServiceTags": STRING_LIST,
    "ServiceTaggedAddresses": _ADDRESSES,
    "ServiceMeta": STRING_MAP,
    "ServicePort": int,
    "ServicePorts": _PORTS,
    "ServiceWeights": _WEIGHTS,
    "ServiceEnableTagOverride": bool,
    "ServiceLocality": _LOCALITY,
    "ServiceProxy": _PROXY,
    "ServiceConnect": _CONNECT,
}
HEALTH: Final[dict[str, Any]] = {"Node": NODE, "Service": SERVICE, "Checks": ListOf(CHECK)}
MEMBER: Final[dict[str, Any]] = {**_strings("Name Addr"), "Port": int, "Status": int, "Tags": STRING_MAP}
