/**
 * A client of Nautilus KAD for browsers and Node.js. Start with {@link Client}.
 *
 * @packageDocumentation
 */

/*! The bundle includes noble-hashes - MIT License (c) 2022 Paul Miller (paulmillr.com) */

export type { Data } from "./bytes.js";
export { Client, type ClientOptions } from "./client.js";
export { KadError, type ErrorCode } from "./error.js";
export { subkey, topicKey } from "./hash.js";
export { Keypair } from "./keypair.js";
export type { NetworkOptions } from "./network.js";
export type { ImmutableValues } from "./operations/immutable.js";
export type {
  AnnounceOptions,
  InstanceOptions,
  Provider,
  Providers,
} from "./operations/providers.js";
export type { Pair } from "./operations/pairs.js";
export type {
  Condition,
  SignedPutOptions,
  SignedRecords,
  SignedValue,
} from "./operations/signed.js";
export type { Entry, TypedRecords } from "./operations/typed.js";
export { verifyRecord, type VerifiedRecord, type VerifyOptions } from "./operations/verify.js";
export type { Checked, RecordType } from "./record/type.js";
export type {
  Change,
  Kept,
  ListChange,
  Listing,
  Options,
  PutOptions,
  ReadOptions,
  Stored,
  Value,
  Watch,
} from "./results.js";
