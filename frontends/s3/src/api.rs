//! The operations of S3 that the gateway offers. s3s answers all others with `NotImplemented`.

mod buckets;
mod copy;
mod list;
mod multipart;
mod read;
mod settings;
mod write;

use crate::store::ObjectStore;
use s3s::{S3, S3Request, S3Response, S3Result, dto};

/// All buckets and objects have this one owner.
pub(crate) const OWNER: &str = "qsfs";
const STORAGE_CLASS: &str = "STANDARD";

type S3Answer<T> = S3Result<S3Response<T>>;

fn answer<T>(output: T) -> S3Answer<T> {
    Ok(S3Response::new(output))
}

fn done<T: Default>() -> S3Answer<T> {
    answer(T::default())
}

fn owner() -> dto::Owner {
    dto::Owner {
        display_name: Some(OWNER.to_owned()),
        id: Some(OWNER.to_owned()),
    }
}

/// Implements each method of the trait with the function of the same name in a module.
macro_rules! operations {
    ($($module:ident::$name:ident($input:ident) -> $output:ident;)*) => {
        #[async_trait::async_trait]
        impl S3 for ObjectStore {
            $(async fn $name(&self, request: S3Request<dto::$input>) -> S3Answer<dto::$output> {
                $module::$name(self, request).await
            })*
        }
    };
}

operations! {
    buckets::list_buckets(ListBucketsInput) -> ListBucketsOutput;
    buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    buckets::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    buckets::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    settings::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    settings::put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput;
    settings::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    settings::put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;
    settings::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput;
    settings::put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput;
    settings::delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput;
    settings::get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput;
    settings::put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    settings::delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    settings::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    settings::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    settings::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    read::get_object(GetObjectInput) -> GetObjectOutput;
    read::head_object(HeadObjectInput) -> HeadObjectOutput;
    read::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    write::put_object(PutObjectInput) -> PutObjectOutput;
    write::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    write::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    copy::copy_object(CopyObjectInput) -> CopyObjectOutput;
    copy::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
    list::list_objects(ListObjectsInput) -> ListObjectsOutput;
    list::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    list::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;
    list::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    list::list_parts(ListPartsInput) -> ListPartsOutput;
    multipart::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    multipart::upload_part(UploadPartInput) -> UploadPartOutput;
    multipart::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    multipart::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
}
