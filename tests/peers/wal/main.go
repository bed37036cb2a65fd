// Writes the entries of a raft.db into logs of the format wal, for tests/vectors/consul_state.
//
//	go run . COPY-OF-RAFT.DB DIRECTORY
//
// Each log that it creates in DIRECTORY describes the same state.
package main

import (
	"bytes"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"
	boltdb "github.com/hashicorp/raft-boltdb/v2"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/metrics"
	"github.com/hashicorp/raft-wal/verifier"
)

const (
	segmentBytes = 8192
	// The index of the snapshot beside raft.db.
	snapshotIndex = 34
	// The type byte of the command with which Consul verifies its log.
	checkpointType = 0x80 | 41
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func readEntries(path string) (entries []raft.Log) {
	store := must(boltdb.NewBoltStore(path))
	defer store.Close()
	for index := must(store.FirstIndex()); index <= must(store.LastIndex()); index++ {
		var entry raft.Log
		check(store.GetLog(index, &entry))
		entries = append(entries, entry)
	}
	return entries
}

// deleteAllKeys returns a command that no reader may apply.
func deleteAllKeys(index, term uint64) *raft.Log {
	data := "\x02\x82\xa6DirEnt\x81\xa3Key\xa0\xa2Op\xabdelete-tree"
	return &raft.Log{Index: index, Term: term, Data: []byte(data)}
}

// write creates the log `name`. It calls `after` each time it has stored an entry.
func write(name string, entries []raft.Log, after func(log raft.LogStore, entry raft.Log)) {
	directory := filepath.Join(os.Args[2], name)
	check(os.MkdirAll(directory, 0o755))
	isCheckpoint := func(entry *raft.Log) (bool, error) {
		return bytes.HasPrefix(entry.Data, []byte{checkpointType}), nil
	}
	segments := must(wal.Open(directory, wal.WithSegmentSize(segmentBytes)))
	log := verifier.NewLogStore(segments, isCheckpoint, func(verifier.VerificationReport) {}, &metrics.NoOpCollector{})
	for _, entry := range entries {
		check(log.StoreLog(&entry))
		after(log, entry)
	}
	check(log.Close())
}

func main() {
	entries := readEntries(os.Args[1])
	// Consul appends a checkpoint to such a log once a minute.
	last := entries[len(entries)-1]
	last = raft.Log{Index: last.Index + 1, Term: last.Term, Data: []byte{checkpointType, 0xc0}}
	entries = append(entries, last)

	write("whole", entries, func(raft.LogStore, raft.Log) {})
	write("truncated_head", entries, func(log raft.LogStore, entry raft.Log) {
		if entry.Index == last.Index {
			check(log.DeleteRange(1, snapshotIndex))
		}
	})
	write("truncated_tail", entries, func(log raft.LogStore, entry raft.Log) {
		// The first is overwritten by later entries, and the second is not.
		if entry.Index == snapshotIndex+3 || entry.Index == last.Index {
			check(log.StoreLog(deleteAllKeys(entry.Index+1, entry.Term)))
			check(log.DeleteRange(entry.Index+1, entry.Index+1))
		}
	})
	write("torn_tail", entries, func(log raft.LogStore, entry raft.Log) {
		if entry.Index == last.Index {
			check(log.StoreLogs([]*raft.Log{deleteAllKeys(entry.Index+1, entry.Term), deleteAllKeys(entry.Index+2, entry.Term)}))
		}
	})
	// Of the last write, the first entry and the commit have reached the disk, but not all of the second entry.
	segments := must(filepath.Glob(filepath.Join(os.Args[2], "torn_tail", "*.wal")))
	tail := segments[len(segments)-1]
	content := must(os.ReadFile(tail))
	clear(content[bytes.LastIndex(content, []byte("delete-tree")):][:8])
	check(os.WriteFile(tail, content, 0o644))
}
