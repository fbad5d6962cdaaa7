/** The base class of all errors of this package. A code that it does not know yet comes as this class. */
export class RewindError extends Error {
  /** The name of the class, for a `switch`. */
  static readonly code: string = "RewindError";
  readonly code = (this.constructor as typeof RewindError).code;
  override readonly name = this.code;
  /** The HTTP status, if the error is a server's answer. */
  declare readonly status?: number;
  /** Whether the request wrote nothing, and may succeed later. */
  declare readonly retriable?: boolean;
}

/** An argument is invalid. Nothing was written. */
export class InvalidArgument extends RewindError {
  static override readonly code: string = "InvalidArgument";
}

/** The checkpoint is from before a recovery or a restore. */
export class StaleCheckpoint extends InvalidArgument {
  static override readonly code = "StaleCheckpoint";
  /** Where to continue. */
  declare readonly checkpoint: string;
}

/** An event with this ID is stored with other content. Repeat an append only unchanged. */
export class DuplicateEventId extends InvalidArgument {
  static override readonly code = "DuplicateEventId";
  declare readonly stream: string;
  declare readonly id: string;
  declare readonly version: number;
}

/** The streams of an atomic append, or its condition, are not within one partition. */
export class CrossPartition extends RewindError {
  static override readonly code = "CrossPartition";
}

/** The request is over a limit of size. */
export class TooLarge extends RewindError {
  static override readonly code = "TooLarge";
}

/** The gateway does not have this route, or does not serve this host name. */
export class BadRequest extends RewindError {
  static override readonly code = "BadRequest";
}

/** The gateway needs a key. */
export class Unauthenticated extends RewindError {
  static override readonly code = "Unauthenticated";
}

/** The cluster does not know the key, or its user lacks the permission. */
export class AccessDenied extends RewindError {
  static override readonly code = "AccessDenied";
}

/** The context does not exist. */
export class ContextNotFound extends RewindError {
  static override readonly code = "ContextNotFound";
}

/** The stream is at another version. Read it, and decide again. */
export class WrongExpectedVersion extends RewindError {
  static override readonly code = "WrongExpectedVersion";
  declare readonly stream: string;
  declare readonly expected: number;
  declare readonly actual: number;
  /** An ID of the append that is stored with other content. */
  declare readonly duplicate_id?: string;
}

/** An event matches the append's condition. Read again, and decide again. */
export class ConditionFailed extends RewindError {
  static override readonly code = "ConditionFailed";
  /** The position of the first such event. */
  declare readonly position: number;
}

/** The mark has reached this value, so its input is processed: by an earlier call, or by this call's first try. */
export class StaleMark extends RewindError {
  static override readonly code = "StaleMark";
  /** The mark's name. */
  declare readonly mark: string;
  declare readonly value: bigint;
  declare readonly actual: bigint;
}

/** Events that the call needs are deleted, erased or expired. */
export class EventsDeleted extends RewindError {
  static override readonly code = "EventsDeleted";
  /** In a stream, its first remaining version. */
  declare readonly first_version?: number;
  /** In a context, where to continue. */
  declare readonly checkpoint?: string;
}

/** A subscription or worker has seen events that were lost when nodes were reverted to disk snapshots. */
export class EventsLost extends RewindError {
  static override readonly code = "EventsLost";
}

/** A deletion waits for consumer groups that have not processed the events. */
export class GroupBehind extends RewindError {
  static override readonly code = "GroupBehind";
  declare readonly stream: string;
  declare readonly groups: string[];
}

/** No gateway, or not the cluster, could be reached in time. This call wrote nothing. */
export class Unavailable extends RewindError {
  static override readonly code = "Unavailable";
}

/** The gateway or the cluster stayed too busy, or the context is over its rate limit. This call wrote nothing. */
export class Overloaded extends RewindError {
  static override readonly code = "Overloaded";
  /** The context, if its limit is the cause. */
  declare readonly context?: string;
  declare readonly limit?: "rate";
}

/** The nodes' disks are full, or the context has reached its limit. This call wrote nothing. */
export class StorageFull extends RewindError {
  static override readonly code = "StorageFull";
  /** The context, if its limit is the cause. */
  declare readonly context?: string;
  declare readonly limit?: "max_bytes";
}

/** The time ran out. This call wrote nothing. */
export class DeadlineExceeded extends RewindError {
  static override readonly code = "DeadlineExceeded";
}

/** The write may have taken effect, or may yet. `cause` says what went wrong last. */
export class OutcomeUnknown extends RewindError {
  static override readonly code = "OutcomeUnknown";
}

/** The gateway failed, and its log says why. */
export class Internal extends RewindError {
  static override readonly code = "Internal";
}

/** A consumer's answer reached another gateway than the one that delivered the event. `consume` sends it again. */
export class WrongGateway extends RewindError {
  static override readonly code = "WrongGateway";
}
