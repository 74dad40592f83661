"""The messages and methods of etcd's v3 API, written from its published field names and numbers.

The classes are built from the tables below when the module is imported, so there is no generated code.
`pb.RangeRequest(key=b"a")` makes a message. `METHODS` has the gRPC path, the gateway's path and the classes
of each method. All messages are in one package, because no name of a message is ever sent.
"""

from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_ENUMS: Final = {  # numbered from 0
    "EventType": "PUT DELETE",
    "SortOrder": "NONE ASCEND DESCEND",
    "SortTarget": "KEY VERSION CREATE MOD VALUE",
    "CompareResult": "EQUAL GREATER LESS NOT_EQUAL",
    "CompareTarget": "VERSION CREATE MOD VALUE LEASE",
    "FilterType": "NOPUT NODELETE",
    "AlarmAction": "GET ACTIVATE DEACTIVATE",
    "AlarmType": "NONE NOSPACE CORRUPT",
}

# A field is NUMBER:NAME:TYPE. `*` after the type repeats it; `?` puts it into the message's oneof, `choice`.
_HEADER: Final = "1:header:ResponseHeader"
_MESSAGES: Final = {
    "Empty": "",
    "HeaderResponse": _HEADER,
    "ResponseHeader": "1:cluster_id:uint64 2:member_id:uint64 3:revision:int64 4:raft_term:uint64",
    "KeyValue": """1:key:bytes 2:create_revision:int64 3:mod_revision:int64 4:version:int64 5:value:bytes
        6:lease:int64""",
    "Event": "1:type:EventType 2:kv:KeyValue 3:prev_kv:KeyValue",
    "RangeRequest": """1:key:bytes 2:range_end:bytes 3:limit:int64 4:revision:int64 5:sort_order:SortOrder
        6:sort_target:SortTarget 7:serializable:bool 8:keys_only:bool 9:count_only:bool
        10:min_mod_revision:int64 11:max_mod_revision:int64 12:min_create_revision:int64
        13:max_create_revision:int64""",
    "RangeResponse": f"{_HEADER} 2:kvs:KeyValue* 3:more:bool 4:count:int64",
    "PutRequest": """1:key:bytes 2:value:bytes 3:lease:int64 4:prev_kv:bool 5:ignore_value:bool
        6:ignore_lease:bool""",
    "PutResponse": f"{_HEADER} 2:prev_kv:KeyValue",
    "DeleteRangeRequest": "1:key:bytes 2:range_end:bytes 3:prev_kv:bool",
    "DeleteRangeResponse": f"{_HEADER} 2:deleted:int64 3:prev_kvs:KeyValue*",
    "RequestOp": """1:request_range:RangeRequest? 2:request_put:PutRequest?
        3:request_delete_range:DeleteRangeRequest? 4:request_txn:TxnRequest?""",
    "ResponseOp": """1:response_range:RangeResponse? 2:response_put:PutResponse?
        3:response_delete_range:DeleteRangeResponse? 4:response_txn:TxnResponse?""",
    "Compare": """1:result:CompareResult 2:target:CompareTarget 3:key:bytes 4:version:int64?
        5:create_revision:int64? 6:mod_revision:int64? 7:value:bytes? 8:lease:int64? 64:range_end:bytes""",
    "TxnRequest": "1:compare:Compare* 2:success:RequestOp* 3:failure:RequestOp*",
    "TxnResponse": f"{_HEADER} 2:succeeded:bool 3:responses:ResponseOp*",
    "CompactionRequest": "1:revision:int64 2:physical:bool",
    "WatchRequest": """1:create_request:WatchCreateRequest? 2:cancel_request:WatchCancelRequest?
        3:progress_request:Empty?""",
    "WatchCreateRequest": """1:key:bytes 2:range_end:bytes 3:start_revision:int64 4:progress_notify:bool
        5:filters:FilterType* 6:prev_kv:bool 7:watch_id:int64 8:fragment:bool""",
    "WatchCancelRequest": "1:watch_id:int64",
    "WatchResponse": f"""{_HEADER} 2:watch_id:int64 3:created:bool 4:canceled:bool 5:compact_revision:int64
        6:cancel_reason:string 7:fragment:bool 11:events:Event*""",
    "LeaseGrantRequest": "1:TTL:int64 2:ID:int64",
    "LeaseGrantResponse": f"{_HEADER} 2:ID:int64 3:TTL:int64 4:error:string",
    "LeaseRevokeRequest": "1:ID:int64",
    "LeaseKeepAliveRequest": "1:ID:int64",
    "LeaseKeepAliveResponse": f"{_HEADER} 2:ID:int64 3:TTL:int64",
    "LeaseTimeToLiveRequest": "1:ID:int64 2:keys:bool",
    "LeaseTimeToLiveResponse": f"{_HEADER} 2:ID:int64 3:TTL:int64 4:grantedTTL:int64 5:keys:bytes*",
    "LeaseStatus": "1:ID:int64",
    "LeaseLeasesResponse": f"{_HEADER} 2:leases:LeaseStatus*",
    "Member": "1:ID:uint64 2:name:string 3:peerURLs:string* 4:clientURLs:string* 5:isLearner:bool",
    "MemberListRequest": "1:linearizable:bool",
    "MemberListResponse": f"{_HEADER} 2:members:Member*",
    "StatusResponse": f"""{_HEADER} 2:version:string 3:dbSize:int64 4:leader:uint64 5:raftIndex:uint64
        6:raftTerm:uint64 7:raftAppliedIndex:uint64 8:errors:string* 9:dbSizeInUse:int64 10:isLearner:bool""",
    "AlarmRequest": "1:action:AlarmAction 2:memberID:uint64 3:alarm:AlarmType",
    "AlarmMember": "1:memberID:uint64 2:alarm:AlarmType",
    "AlarmResponse": f"{_HEADER} 2:alarms:AlarmMember*",
    "AuthenticateRequest": "1:name:string 2:password:string",
    "AuthenticateResponse": f"{_HEADER} 2:token:string",
    "AuthStatusResponse": f"{_HEADER} 2:enabled:bool 3:authRevision:uint64",
    "LockRequest": "1:name:bytes 2:lease:int64",
    "LockResponse": f"{_HEADER} 2:key:bytes",
    "UnlockRequest": "1:key:bytes",
    "LeaderKey": "1:name:bytes 2:key:bytes 3:rev:int64 4:lease:int64",
    "CampaignRequest": "1:name:bytes 2:lease:int64 3:value:bytes",
    "CampaignResponse": f"{_HEADER} 2:leader:LeaderKey",
    "ProclaimRequest": "1:leader:LeaderKey 2:value:bytes",
    "LeaderRequest": "1:name:bytes",
    "LeaderResponse": f"{_HEADER} 2:kv:KeyValue",
    "ResignRequest": "1:leader:LeaderKey",
}

# For each service: name, path of the gateway below /v3/, request, response. `*` marks a stream.
_SERVICES: Final = {
    "etcdserverpb.KV": (
        "Range kv/range RangeRequest RangeResponse",
        "Put kv/put PutRequest PutResponse",
        "DeleteRange kv/deleterange DeleteRangeRequest DeleteRangeResponse",
        "Txn kv/txn TxnRequest TxnResponse",
        "Compact kv/compaction CompactionRequest HeaderResponse",
    ),
    "etcdserverpb.Watch": ("Watch watch WatchRequest* WatchResponse*",),
    "etcdserverpb.Lease": (
        "LeaseGrant lease/grant LeaseGrantRequest LeaseGrantResponse",
        "LeaseRevoke lease/revoke LeaseRevokeRequest HeaderResponse",
        "LeaseKeepAlive lease/keepalive LeaseKeepAliveRequest* LeaseKeepAliveResponse*",
        "LeaseTimeToLive lease/timetolive LeaseTimeToLiveRequest LeaseTimeToLiveResponse",
        "LeaseLeases lease/leases Empty LeaseLeasesResponse",
    ),
    "etcdserverpb.Cluster": ("MemberList cluster/member/list MemberListRequest MemberListResponse",),
    "etcdserverpb.Maintenance": (
        "Status maintenance/status Empty StatusResponse",
        "Alarm maintenance/alarm AlarmRequest AlarmResponse",
    ),
    "etcdserverpb.Auth": (
        "Authenticate auth/authenticate AuthenticateRequest AuthenticateResponse",
        "AuthStatus auth/status Empty AuthStatusResponse",
    ),
    "v3lockpb.Lock": (
        "Lock lock/lock LockRequest LockResponse",
        "Unlock lock/unlock UnlockRequest HeaderResponse",
    ),
    "v3electionpb.Election": (
        "Campaign election/campaign CampaignRequest CampaignResponse",
        "Proclaim election/proclaim ProclaimRequest HeaderResponse",
        "Leader election/leader LeaderRequest LeaderResponse",
        "Observe election/observe LeaderRequest LeaderResponse*",
        "Resign election/resign ResignRequest HeaderResponse",
    ),
}


class EtcdMethod(NamedTuple):
    """One method of the API. `request` and `response` are classes of messages."""

    path: str  # for gRPC: /etcdserverpb.KV/Range
    gateway_path: str  # below /v3/
    request: Any
    response: Any
    streams_requests: bool
    streams_responses: bool


def _build_classes() -> SimpleNamespace:
    kinds = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="etcd", package="etcd", syntax="proto3")
    for name, words in _ENUMS.items():  # each in a message of its own, because they share names of values
        enum = file.message_type.add(name=name).enum_type.add(name="Values")
        for value, word in enumerate(words.split()):
            enum.value.add(name=word, number=value)
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        if "?" in fields:
            message.oneof_decl.add(name="choice")
        for number, field_name, marked in (text.split(":") for text in fields.split()):
            field = message.field.add(name=field_name, number=int(number))
            kind = marked.rstrip("*?")
            field.label = kinds.LABEL_REPEATED if marked.endswith("*") else kinds.LABEL_OPTIONAL
            if marked.endswith("?"):
                field.oneof_index = 0
            if kind in _ENUMS:
                field.type, field.type_name = kinds.TYPE_ENUM, f".etcd.{kind}.Values"
            elif kind in _MESSAGES:
                field.type, field.type_name = kinds.TYPE_MESSAGE, f".etcd.{kind}"
            else:
                field.type = getattr(kinds, f"TYPE_{kind.upper()}")
    built = descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString())
    return SimpleNamespace(
        **{name: message_factory.GetMessageClass(kind) for name, kind in built.message_types_by_name.items()}
    )


pb: Final = _build_classes()  # also the enums: pb.SortOrder.DESCEND

METHODS: Final = {
    name: EtcdMethod(
        f"/{service}/{name}",
        gateway_path,
        getattr(pb, request.rstrip("*")),
        getattr(pb, response.rstrip("*")),
        request.endswith("*"),
        response.endswith("*"),
    )
    for service, lines in _SERVICES.items()
    for name, gateway_path, request, response in map(str.split, lines)
}
